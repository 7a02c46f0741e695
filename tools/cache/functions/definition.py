"""A cached function's options and key template, which turn its arguments into keys."""

from collections.abc import Awaitable, Callable, Mapping, Sequence

from attrs import evolve

from ..storage.cache_state import CacheState
from .commit_hooks import Invalidation
from .keys import ArgumentBinder, KeyTemplate, default_template
from .loaders import CallKeyAndArgs, Loader
from .policy import CachePolicy, Stats
from .values import Codec
from .write_behind import DatabaseWriter, WriteBehindQueue


class Definition:
    """What the decorators have declared about one function.

    For a method, all instances share the definition, and `args` always starts with the instance.
    """

    def __init__(
        self,
        cache_state: CacheState,
        function: Callable[..., Awaitable[object]],
        template: str | None,
        policy: CachePolicy,
        codec: Codec,
        tags: Sequence[str],
        *,
        has_local_copies: bool,
    ) -> None:
        """Raise ValueError if the key omits an argument that it must include."""
        self.cache_state = cache_state
        self.codec = codec
        self.stats = Stats()
        self.argument_binder = ArgumentBinder(function)
        names = self.argument_binder.types_by_parameter
        self.key_template = (
            default_template(function, names) if template is None else KeyTemplate(template, names)
        )
        if self._check_ignored_arguments():
            if has_local_copies:
                raise ValueError(
                    f"{self.key_template.text!r}: local caching requires all arguments in the key"
                )
            # An ignored argument, such as a database session, may only be valid during the call.
            policy = evolve(policy, early_refresh_factor=0, may_outlive_call=False)
        self.policy = policy
        with_result = {**names, "result": None}
        templates = [KeyTemplate(tag, with_result, is_quoted=False) for tag in tags]
        self.loader = Loader(cache_state, function, codec, policy, templates, self.stats)
        #: Set by `Cached.writer`. With write-behind, both are set.
        self.database_writer: DatabaseWriter | None = None
        self.write_behind: WriteBehindQueue | None = None

    def _check_ignored_arguments(self) -> set[str]:
        """Return the arguments that the key omits, whose names must start with an underscore."""
        names = self.argument_binder.types_by_parameter
        ignored = names.keys() - self.key_template.argument_names
        if self.argument_binder.is_method:
            # Instances share their values unless the key uses `self`.
            ignored.discard(next(iter(names)))
        if missing := {name for name in ignored if not name.startswith("_")}:
            raise ValueError(
                f"{self.key_template.text!r} does not include {', '.join(sorted(missing))}, so "
                "different calls would share a value; to ignore an argument, start its name with "
                "an underscore"
            )
        return ignored

    def build_call(self, args: tuple[object, ...], kwargs: Mapping[str, object]) -> CallKeyAndArgs:
        """Return a call with its key. Raise TypeError if the arguments don't fit the function."""
        values = self.argument_binder.bind(args, kwargs)
        return CallKeyAndArgs(self._render_key(values), args, kwargs, values)

    def build_partial_call(
        self, args: tuple[object, ...], kwargs: Mapping[str, object]
    ) -> CallKeyAndArgs:
        """Like `build_call`, but arguments that the key doesn't use are optional."""
        values = self.argument_binder.bind_partial(args, kwargs, self.key_template.argument_names)
        return CallKeyAndArgs(self._render_key(values), args, kwargs, values)

    def _render_key(self, values: Mapping[str, object]) -> bytes:
        name = self.key_template.render(values)
        if self.write_behind is None:
            return self.cache_state.options.key(name)
        return self.write_behind.key_in_queue_slot(name)

    def invalidation_factory(
        self, instance_args: tuple[object, ...], async_state: CacheState
    ) -> Callable[[object], Invalidation]:
        """Return a function from the key's only other argument to the key's invalidation."""
        parameters = self.argument_binder.types_by_parameter
        bound = dict(zip(parameters, instance_args, strict=False))
        names = self.key_template.argument_names - bound.keys()
        if len(names) != 1:
            raise TypeError(
                "invalidate_on_commit requires a key with one argument, unlike "
                f"{self.key_template.text!r}: add a tag, and invalidate that after the commit"
            )
        (name,) = names

        def invalidation_for(id: object) -> Invalidation:
            return Invalidation(self._render_key({**bound, name: id}), async_state)

        return invalidation_for
