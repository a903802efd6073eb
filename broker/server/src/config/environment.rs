//! Environment variables as a source of settings.

use figment::value::{Dict, Map, Value};
use figment::{Metadata, Profile, Provider};

/// The prefix of environment variables that are settings.
const PREFIX: &str = "LOGMILL_";
/// The environment variables that begin with `LOGMILL_` but are not settings of the server. They
/// belong to other commands or to tests.
pub(super) const NOT_SETTINGS: [&str; 14] = [
    "LOGMILL_BLESS",
    "LOGMILL_CA",
    "LOGMILL_CONNECT",
    "LOGMILL_ENV",
    "LOGMILL_FINGERPRINT",
    "LOGMILL_LOG",
    "LOGMILL_LONG_POLLS",
    "LOGMILL_LONG_POLL_MS",
    "LOGMILL_NO_INSTALL",
    "LOGMILL_NO_PROGRESS",
    "LOGMILL_SEED",
    "LOGMILL_SERVER_NAME",
    "LOGMILL_SOAK",
    "LOGMILL_TOKEN",
];
/// The prefixes of further variables that are not settings: those of benchmarks, and those for the
/// object store of a backup repository.
const NOT_SETTING_PREFIXES: [&str; 4] =
    ["LOGMILL_BENCH_", "LOGMILL_BACKUP_AWS_", "LOGMILL_BACKUP_GOOGLE_", "LOGMILL_BACKUP_AZURE_"];

/// A source of settings that reads a given list of environment variables. Figment's own provider
/// reads the process's variables, which a test cannot set.
pub(super) struct Environment(Dict);

impl Environment {
    pub(super) fn new(variables: impl IntoIterator<Item = (String, String)>) -> Self {
        let settings = variables
            .into_iter()
            .filter(|(name, _)| !NOT_SETTINGS.contains(&name.as_str()))
            .filter(|(name, value)| {
                !NOT_SETTING_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
                    && !is_service_link(name, value)
            })
            .filter_map(|(name, value)| {
                let key = name.strip_prefix(PREFIX)?.to_ascii_lowercase();
                Some((key, value.parse::<Value>().unwrap_or_else(|never| match never {})))
            });
        Self(settings.collect())
    }
}

impl Provider for Environment {
    fn metadata(&self) -> Metadata {
        Metadata::named("environment variable")
            .interpolater(|_, keys| format!("{PREFIX}{}", keys.join("_").to_ascii_uppercase()))
    }

    fn data(&self) -> Result<Map<Profile, Dict>, figment::Error> {
        Ok(Profile::Default.collect(self.0.clone()))
    }
}

/// Whether Kubernetes set a variable for service discovery (a service link). A service named
/// `logmill-http` has `LOGMILL_HTTP_SERVICE_HOST`, `LOGMILL_HTTP_SERVICE_PORT` (also followed by
/// the name of a port), `LOGMILL_HTTP_PORT` with a URL, and `LOGMILL_HTTP_PORT_7461_TCP`, also
/// followed by `_PROTO`, `_PORT` and `_ADDR`.
fn is_service_link(name: &str, value: &str) -> bool {
    if name.ends_with("_SERVICE_HOST") || name.ends_with("_SERVICE_PORT") {
        return true;
    }
    if name.contains("_SERVICE_PORT_") || (name.ends_with("_PORT") && value.contains("://")) {
        return true;
    }

    let part = ["_PROTO", "_PORT", "_ADDR"].iter().find_map(|end| name.strip_suffix(end));
    let mut words = part.unwrap_or(name).rsplit('_');
    let protocol = words.next().unwrap_or_default();
    let port = words.next().unwrap_or_default();
    ["TCP", "UDP", "SCTP"].contains(&protocol)
        && port.parse::<u16>().is_ok()
        && words.next() == Some("PORT")
}
