"""The deployment's configuration for the module."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, TypeAlias, TypeVar, overload

from ._convert import to_text, wrong_type

T = TypeVar("T")
D = TypeVar("D")

ConfigValue: TypeAlias = str | int | float | bool


class ConfigError(KeyError):
    """A setting is missing or invalid."""

    def __str__(self) -> str:
        return str(self.args[0])


class Config(Mapping[str, str]):
    """The settings from `[deploy.config]` or `--config NAME=VALUE`. All values are text.

    `config[name]` raises `ConfigError` if the setting is missing, which fails the deployment.
    In a test, a number or a boolean becomes text, as in the project file.
    """

    def __init__(
        self, settings: Mapping[str, ConfigValue] | Iterable[tuple[str, ConfigValue]] = ()
    ) -> None:
        self._settings: dict[str, str] = {}
        for name, value in settings.items() if isinstance(settings, Mapping) else settings:
            self._settings.setdefault(name, _format_value(f"config {name}", value))

    def __getitem__(self, name: str) -> str:
        if name not in self._settings:
            raise ConfigError(
                f'the module needs the config "{name}"; deploy with --config {name}=VALUE'
            )
        return self._settings[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._settings)

    def __len__(self) -> int:
        return len(self._settings)

    def __repr__(self) -> str:
        return f"Config({self._settings!r})"

    @overload
    def parse(self, name: str, parser: Callable[[str], T]) -> T | None: ...
    @overload
    def parse(self, name: str, parser: Callable[[str], T], default: D) -> T | D: ...
    def parse(self, name: str, parser: Callable[[str], Any], default: object = None) -> Any:
        """Converts the setting `name` as `require` does, or returns `default` if it is missing."""
        return self.require(name, parser) if name in self._settings else default

    @overload
    def require(self, name: str) -> str: ...
    @overload
    def require(self, name: str, parser: Callable[[str], T]) -> T: ...
    def require(self, name: str, parser: Callable[[str], Any] = str) -> Any:
        """Returns the setting `name`, converted with `parser`: `int`, `Decimal` or any other
        function. `bool` reads `true` and `false`. Raises `ConfigError` if the setting is missing or
        invalid.
        """
        text = self[name]
        try:
            return _parse_bool(text) if parser is bool else parser(text)
        except (ValueError, ArithmeticError) as error:
            raise ConfigError(f"invalid config {name}={text}: {error}") from None


def _format_value(what: str, value: object) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, (int, float)):
        return str(value)
    if not isinstance(value, str):
        raise wrong_type(what, "str, int, float or bool", value)
    return to_text(what, value)


def _parse_bool(text: str) -> bool:
    if text not in ("true", "false"):
        raise ValueError("expected true or false")
    return text == "true"
