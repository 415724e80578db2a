"""The endpoints and credentials from arguments, variables and a profile, by the CLI's rules."""

import os
import tomllib

from catena._native import expand_path, parse_endpoints, read_config
from catena.errors import InvalidError

PATHS = ("ca_file", "cert_file", "key_file", "token_file")
PROFILE_KEYS = ("endpoints", *PATHS, "server_name")
CREDENTIALS = ("token", "token_file", "cert_file", "key_file")

Settings = dict[str, str]


def invalid(message: str) -> InvalidError:
    return InvalidError(message, "invalid")


def has_credentials(settings: Settings) -> bool:
    return bool(settings.keys() & {"token", "token_file", "cert_file"})


def absolute(settings: Settings, directory: str = "") -> Settings:
    """Fixes each path now, because the files are read again later, maybe in another directory."""
    return {
        key: os.path.join(os.getcwd(), directory, expand_path(value)) if key in PATHS else value
        for key, value in settings.items()
    }


def resolve(arguments: Settings) -> Settings:
    """Merges the arguments, the variables and the profile, in this order of precedence."""
    # The variables may describe another cluster than the profile that the program names.
    names = () if "profile" in arguments else (*PROFILE_KEYS, "token", "profile")
    variables = {key: value for key in names if (value := os.getenv(f"CATENA_{key.upper()}"))}
    given = variables | arguments
    profile: Settings = {}
    if "profile" in given or "endpoints" not in given:
        profile = load_profile(given.get("profile"))
    is_explicit = "profile" in arguments or has_credentials(given)
    if has_credentials(profile) and "endpoints" in given.keys() & profile and not is_explicit:
        own, _ = parse_endpoints(profile["endpoints"])
        if others := [end for end in parse_endpoints(given["endpoints"])[0] if end not in own]:
            raise invalid(
                f"the credentials of profile {given['profile']} would be sent to {others[0]}, "
                "which is not one of its endpoints: unset CATENA_ENDPOINTS or CATENA_PROFILE, or "
                "pass both `profile` and `endpoints`"
            )
    merged: Settings = {}
    for layer in absolute(arguments), absolute(variables), profile:
        # All credentials come from one source. Servers prefer a token to a certificate, so a
        # profile's token would otherwise override `cert_file`.
        hidden = CREDENTIALS if has_credentials(merged) and has_credentials(layer) else ()
        merged = {key: value for key, value in layer.items() if key not in hidden} | merged
    if not parse_endpoints(merged.get("endpoints", ""))[0]:
        raise invalid(
            "no endpoints are given: pass them or a profile, or set CATENA_ENDPOINTS, which "
            "`catena dev` prints"
        )
    return merged


def load_profile(name: str | None) -> Settings:
    """Returns a profile, or the default one if it exists. No error quotes a value of the file."""
    config = os.getenv("XDG_CONFIG_HOME", "")
    config = config if os.path.isabs(config) else os.path.expanduser("~/.config")
    named = os.getenv("CATENA_PROFILES_FILE")
    path = expand_path(named) if named else os.path.join(config, "catena/profiles.toml")
    try:
        profiles = tomllib.loads(read_config(path))
    except tomllib.TOMLDecodeError as error:
        raise invalid(f"the profiles file {path} is not valid TOML: {error}") from None
    if outside := [key for key, table in profiles.items() if not isinstance(table, dict)]:
        raise invalid(f"{path}: `{outside[0]}` is outside a profile: put [default] above it")
    if name is not None and name not in profiles:
        raise invalid(f"{path} has no profile {name!r}: create it with `catena profile set`")
    parsed = {title: parse_profile(table, path) for title, table in profiles.items()}
    return absolute(parsed.get(name or "default", {}), os.path.dirname(path))


def parse_profile(table: dict[str, object], path: str) -> Settings:
    profile: Settings = {}
    for key, value in table.items():
        words = value if key == "endpoints" and isinstance(value, list) else [value]
        if key not in PROFILE_KEYS or not all(isinstance(word, str) for word in words):
            keys = ", ".join(PROFILE_KEYS)
            raise invalid(f"{path}: `{key}` is invalid: a profile has only the strings {keys}")
        profile[key] = ",".join(map(str, words))
    return profile
