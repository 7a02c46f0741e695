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
  const [p, q] = [polarPoint(center, r, a), polarPoint(center, r, b)];
  const flags = `${Math.abs(b - a) > Math.PI ? 1 : 0} ${b > a ? 1 : 0}`;
  return `M${coord(p.x)} ${coord(p.y)}A${coord(r)} ${coord(r)} 0 ${flags} ${coord(q.x)} ${coord(q.y)}`;
}

// There are eight shard colors, each with an outline that is visible on any background. Further
// shards reuse the colors and are distinguished by thin lines along the arc.
export const shardFill = shard => `var(--c${shard % 8})`;
export const shardOutline = shard => `var(--e${shard % 8})`;
export const shardStripeCount = shard => Math.floor(shard / 8);

export function circle(p, r, attributes) {
  return `<circle cx="${coord(p.x)}" cy="${coord(p.y)}" r="${coord(r)}" ${attributes}/>`;
}

export function text(p, content, className, size) {
  return `<text class="${className}" x="${coord(p.x)}" y="${coord(p.y)}" ${size ? `font-size="${coord(size)}"` : ''}>${content}</text>`;
}

export const CHECK_ICON = 'M-.42 .04L-.1 .36L.46-.32';
export const CROSS_ICON = 'M-.34-.34L.34 .34M.34-.34L-.34 .34';

export function icon(p, size, path, color, width = 0.24) {
  return `<path d="${path}" transform="translate(${coord(p.x)} ${coord(p.y)}) scale(${coord(size)})" fill="none" stroke="${color}" stroke-width="${width}" stroke-linecap="round" stroke-linejoin="round"/>`;
}

// Draw a thick line in a shard's color. The fill starts slightly before the outline, so that it
// merges with a shape of the same color.
export function shardLine(p, q, width, shard) {
  const length = Math.hypot(q.x - p.x, q.y - p.y) || 1;
  const line = (from, strokeWidth, color) =>
    `<path d="M${coord(from.x)} ${coord(from.y)}L${coord(q.x)} ${coord(q.y)}" stroke="${color}" stroke-width="${coord(strokeWidth)}"/>`;
  return (
    line(p, width + 3, shardOutline(shard)) +
    line(lerpPoint(p, q, -4 / length), width, shardFill(shard))
  );
}
