// Helpers for SVG markup and animation math.

export const coord = value => value.toFixed(1);
export const clamp01 = x => Math.max(0, Math.min(1, x));
// Ease in and out between 0 and 1 (smoothstep).
export const ease = x => clamp01(x) ** 2 * (3 - 2 * clamp01(x));
export const lerp = (a, b, k) => a + (b - a) * k;
export const lerpPoint = (p, q, k) => ({ x: lerp(p.x, q.x, k), y: lerp(p.y, q.y, k) });

export function polarPoint(center, r, angle) {
  return {
    x: center.x + r * Math.cos(angle),
    y: center.y + r * Math.sin(angle),
  };
}

// Return the path of an arc from angle `a` to `b`, clockwise if `b` is greater.
export function arcPath(center, r, a, b) {
  const p = polarPoint(center, r, a);
  const q = polarPoint(center, r, b);
  const flags = `${Math.abs(b - a) > Math.PI ? 1 : 0} ${b > a ? 1 : 0}`;
  const radii = `${coord(r)} ${coord(r)}`;
  return `M${coord(p.x)} ${coord(p.y)}A${radii} 0 ${flags} ${coord(q.x)} ${coord(q.y)}`;
}

// There are eight shard colors, each with an outline that is visible on any background. Further
// shards reuse the colors and are distinguished by thin lines along the arc.
export const shardFill = shard => `var(--c${shard % 8})`;
export const shardOutline = shard => `var(--e${shard % 8})`;
export const shardStripeCount = shard => Math.floor(shard / 8);

// Return the markup of an SVG or HTML element. The caller must escape untrusted strings.
export function tag(name, attributes, content = '') {
  const pairs = Object.entries(attributes)
    .filter(([, value]) => value !== undefined)
    .map(([key, value]) => ` ${key}="${value}"`);
  return `<${name}${pairs.join('')}>${content}</${name}>`;
}

export function circle(p, r, attributes) {
  return tag('circle', { cx: coord(p.x), cy: coord(p.y), r: coord(r), ...attributes });
}

// Draw a rectangle around its center.
export function rect(center, width, height, attributes) {
  return tag('rect', {
    x: coord(center.x - width / 2),
    y: coord(center.y - height / 2),
    width: coord(width),
    height: coord(height),
    ...attributes,
  });
}

export function line(p, q, attributes) {
  const d = `M${coord(p.x)} ${coord(p.y)}L${coord(q.x)} ${coord(q.y)}`;
  return tag('path', { d, ...attributes });
}

// Draw many dots as a single path, which is much cheaper than one element for each.
export function dots(points, color, diameter) {
  return tag('path', {
    d: points.map(p => `M${coord(p.x)} ${coord(p.y)}h0`).join(''),
    stroke: color,
    'stroke-width': coord(diameter),
    'stroke-linecap': 'round',
  });
}

export const stroke = (color, width) => ({ stroke: color, 'stroke-width': width });

export function shardStyle(shard, outlineWidth) {
  return {
    fill: shardFill(shard),
    ...stroke(shardOutline(shard), outlineWidth),
  };
}

export function text(p, content, className, size) {
  const attributes = {
    class: className,
    x: coord(p.x),
    y: coord(p.y),
    'font-size': size ? coord(size) : undefined,
  };
  return tag('text', attributes, content);
}

export const CHECK_ICON = 'M-.42 .04L-.1 .36L.46-.32';
export const CROSS_ICON = 'M-.34-.34L.34 .34M.34-.34L-.34 .34';

export function icon(p, size, path, color, width = 0.24) {
  return tag('path', {
    d: path,
    transform: `translate(${coord(p.x)} ${coord(p.y)}) scale(${coord(size)})`,
    fill: 'none',
    ...stroke(color, width),
    'stroke-linecap': 'round',
    'stroke-linejoin': 'round',
  });
}

// Draw a thick line in a shard's color. The fill starts slightly before the outline, so that it
// merges with a shape of the same color.
export function shardLine(p, q, width, shard) {
  const length = Math.hypot(q.x - p.x, q.y - p.y) || 1;
  const outline = line(p, q, stroke(shardOutline(shard), coord(width + 3)));
  const fill = line(lerpPoint(p, q, -4 / length), q, stroke(shardFill(shard), coord(width)));
  return outline + fill;
}
