//! Selects the environment variables that have the endpoint and the credentials of a store.
//!
//! A cluster reads those of its provider, such as `AWS_REGION`. A backup repository can have its own,
//! such as `LOGMILL_BACKUP_AWS_REGION`. The two sets are not mixed, since that would send the keys for
//! one store to another. Only a repository that differs in nothing but its region shares the rest.

use std::collections::BTreeMap;
use std::ffi::OsString;

use object_store::aws::AmazonS3ConfigKey;
use object_store::azure::AzureConfigKey;
use object_store::gcp::GoogleConfigKey;
use reqwest::Url;

/// What precedes the usual name of a variable that applies only to backup repositories.
const REPOSITORY_PREFIX: &str = "LOGMILL_BACKUP_";
/// The variables that name the server of the objects.
const ENDPOINTS: [&str; 6] = [
    "AWS_ENDPOINT_URL",
    "AWS_ENDPOINT_URL_S3",
    "AWS_ENDPOINT",
    "GOOGLE_BASE_URL",
    "AZURE_STORAGE_ENDPOINT",
    "AZURE_ENDPOINT",
];
/// The endings of the variables that have credentials, or say where to get them.
const CREDENTIAL_ENDINGS: [&str; 15] = [
    "_ACCESS_KEY",
    "_ACCOUNT_KEY",
    "_SAS_KEY",
    "_TOKEN",
    "_TOKEN_FILE",
    "_CLIENT_SECRET",
    "_SERVICE_ACCOUNT",
    "_SERVICE_ACCOUNT_PATH",
    "_APPLICATION_CREDENTIALS",
    "_CREDENTIALS_RELATIVE_URI",
    "_METADATA_ENDPOINT",
    "_MSI_ENDPOINT",
    "_CREDENTIAL_TYPE",
    "_USE_AZURE_CLI",
    "_SKIP_SIGNATURE",
];
/// The variables whose value is a document. Any other may become a part of an HTTP header.
const DOCUMENT_ENDINGS: [&str; 2] = ["_SERVICE_ACCOUNT_KEY", "_PROXY_CA_CERTIFICATE"];
/// The length from which a value is hidden in errors. A shorter one would match their own words.
const HIDDEN_BYTES_MIN: usize = 8;

/// The protocol of an object store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Provider {
    S3,
    Google,
    Azure,
}

impl Provider {
    /// Returns the provider that the scheme of `url` names, if any.
    pub(crate) fn of_url(url: &str) -> Option<Self> {
        match url.split_once(':')?.0 {
            "s3" => Some(Self::S3),
            "gs" => Some(Self::Google),
            "az" => Some(Self::Azure),
            _ => None,
        }
    }

    /// The usual variables for credentials, for messages.
    pub(crate) fn credential_variables(self) -> &'static str {
        match self {
            Self::S3 => "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
            Self::Google => "GOOGLE_APPLICATION_CREDENTIALS",
            Self::Azure => "AZURE_STORAGE_ACCOUNT_NAME and AZURE_STORAGE_ACCOUNT_KEY",
        }
    }

    /// The usual variable for the endpoint, for messages.
    pub(crate) fn endpoint_variable(self) -> &'static str {
        match self {
            Self::S3 => "AWS_ENDPOINT_URL",
            Self::Google => "GOOGLE_BASE_URL",
            Self::Azure => "AZURE_STORAGE_ENDPOINT",
        }
    }

    fn prefix(self) -> &'static str {
        match self {
            Self::S3 => "AWS_",
            Self::Google => "GOOGLE_",
            Self::Azure => "AZURE_",
        }
    }

    /// Whether the provider's client has a setting for the variable `name`.
    fn reads(self, name: &str) -> bool {
        let key = name.to_ascii_lowercase();
        match self {
            Self::S3 => key.parse::<AmazonS3ConfigKey>().is_ok(),
            Self::Google => key.parse::<GoogleConfigKey>().is_ok(),
            Self::Azure => key.parse::<AzureConfigKey>().is_ok(),
        }
    }
}

/// What a store is used for, which decides the variables that apply to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Cluster,
    Repository,
}

/// The values for one store, by the usual names of their variables.
pub(super) struct Variables(BTreeMap<String, String>);

impl Variables {
    /// Returns the variables of `environment` that apply to a store. An empty one counts as unset.
    /// An error names a variable, and never quotes its value.
    pub(super) fn select(
        provider: Provider,
        purpose: Purpose,
        environment: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<Self, String> {
        let mut usual = BTreeMap::new();
        let mut own = BTreeMap::new();
        for (full_name, value) in environment {
            let full_name = full_name.to_string_lossy();
            let own_name = match purpose {
                Purpose::Repository => full_name.strip_prefix(REPOSITORY_PREFIX),
                Purpose::Cluster => None,
            };
            let name = own_name.unwrap_or(&full_name);
            if !name.starts_with(provider.prefix()) || value.is_empty() {
                continue;
            }
            match (own_name, provider.reads(name)) {
                (Some(_), true) => drop(own.insert(name.to_owned(), value)),
                (Some(_), false) => return Err(format!("{full_name} is not a known variable")),
                (None, true) => drop(usual.insert(name.to_owned(), value)),
                // It belongs to another program.
                (None, false) => {}
            }
        }

        let own = Self::check(own, REPOSITORY_PREFIX)?;
        if own.0.keys().all(|name| name.ends_with("_REGION")) {
            if !own.0.is_empty() {
                usual.retain(|name, _| !name.ends_with("_REGION"));
            }
            let mut shared = Self::check(usual, "")?;
            shared.0.extend(own.0);
            return Ok(shared);
        }
        // Without credentials, the client would fall back to those of the machine.
        if own.endpoints().next().is_some() && !own.has_credentials() {
            return Err(format!(
                "a repository with its own endpoint needs its own credentials; also set {}, with the prefix {REPOSITORY_PREFIX}",
                provider.credential_variables()
            ));
        }
        Ok(own)
    }

    /// Rejects the values with which the client would panic, or which it would quote in its errors.
    /// `prefix` precedes each name in the environment.
    fn check(found: BTreeMap<String, OsString>, prefix: &str) -> Result<Self, String> {
        let mut checked = BTreeMap::new();
        for (name, value) in found {
            let value = value.into_string().map_err(|_| format!("{prefix}{name} is not UTF-8"))?;
            let is_document = DOCUMENT_ENDINGS.iter().any(|ending| name.ends_with(ending));
            if !is_document && value.contains(char::is_control) {
                return Err(format!(
                    "{prefix}{name} has a line break or another control character"
                ));
            }
            if ENDPOINTS.contains(&name.as_str()) && !is_endpoint(&value) {
                return Err(format!(
                    "{prefix}{name} must be a URL such as https://HOST:PORT, without credentials"
                ));
            }
            if name.ends_with("_REGION") && !value.bytes().all(|byte| byte.is_ascii_graphic()) {
                return Err(format!("{prefix}{name} must be the name of a region"));
            }
            checked.insert(name, value);
        }
        Ok(Self(checked))
    }

    fn endpoints(&self) -> impl Iterator<Item = &String> {
        ENDPOINTS.iter().filter_map(|name| self.0.get(*name))
    }

    fn has_credentials(&self) -> bool {
        self.0.keys().any(|name| CREDENTIAL_ENDINGS.iter().any(|ending| name.ends_with(ending)))
    }

    /// Returns the keys and values for the library's builder.
    pub(super) fn options(&self) -> impl Iterator<Item = (String, &str)> {
        let options = self.0.iter().map(|(name, value)| (name.to_ascii_lowercase(), &**value));
        // An http:// endpoint opts out of TLS.
        let is_plain = self.endpoints().any(|endpoint| endpoint.starts_with("http://"));
        options.chain(is_plain.then(|| ("allow_http".to_owned(), "true")))
    }

    /// Replaces each value in the text of an error with the name of its variable.
    pub(super) fn hide_values(&self, text: String) -> String {
        let long = self.0.iter().filter(|(_, value)| value.len() >= HIDDEN_BYTES_MIN);
        long.fold(text, |text, (name, value)| text.replace(value, &format!("${name}")))
    }
}

fn is_endpoint(text: &str) -> bool {
    text.parse::<http::Uri>().is_ok()
        && Url::parse(text).is_ok_and(|url| {
            matches!(url.scheme(), "http" | "https")
                && !url.authority().contains('@')
                && url.query().is_none()
        })
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStringExt as _;

    use super::*;
    use crate::connection::mock::environment;

    const CLUSTER: [(&str, &str); 4] = [
        ("AWS_ENDPOINT_URL", "https://127.0.0.1:1"),
        ("AWS_REGION", "one"),
        ("AWS_SECRET_ACCESS_KEY", "cluster"),
        ("AWS_SESSION_TOKEN", "session"),
    ];

    /// Returns the values that apply if the variables `own` are set besides those of [`CLUSTER`].
    fn select(purpose: Purpose, own: &[(&str, &str)]) -> Result<String, String> {
        let all = environment(&[&CLUSTER[..], own].concat());
        let selected = Variables::select(Provider::S3, purpose, all)?;
        Ok(Vec::from_iter(selected.0.into_values()).join(" "))
    }

    #[test]
    fn a_repository_has_the_variables_of_the_cluster_or_its_own() {
        let cluster = "https://127.0.0.1:1 one cluster session";
        let region = ("LOGMILL_BACKUP_AWS_REGION", "two");
        let endpoint = ("LOGMILL_BACKUP_AWS_ENDPOINT_URL", "https://127.0.0.1:2");
        let key = ("LOGMILL_BACKUP_AWS_SECRET_ACCESS_KEY", "own");
        for (own, expected) in [
            (&[][..], cluster),
            (&[("LOGMILL_BACKUP_GOOGLE_BEARER_TOKEN", "other")], cluster),
            (&[region], "https://127.0.0.1:1 two cluster session"),
            (&[key], "own"),
            (&[endpoint, key], "https://127.0.0.1:2 own"),
        ] {
            assert_eq!(select(Purpose::Repository, own).unwrap(), expected);
            assert_eq!(select(Purpose::Cluster, own).unwrap(), cluster);
        }
        let error = select(Purpose::Repository, &[endpoint, region]).unwrap_err();
        assert!(error.contains("needs its own credentials"), "{error}");
    }

    #[test]
    fn an_invalid_variable_is_named_and_not_quoted() {
        for (name, value) in [
            ("LOGMILL_BACKUP_AWS_SECRET", "hunter2"),
            ("LOGMILL_BACKUP_AWS_SESSION_TOKEN", "hunter2\n"),
            ("AWS_ACCESS_KEY_ID", "hunter2\r"),
            ("AWS_ENDPOINT_URL", "https://id:hunter2@127.0.0.1"),
            ("AWS_ENDPOINT_URL", "hunter2:9000"),
            ("AWS_REGION", "hunter2 "),
        ] {
            let error = select(Purpose::Repository, &[(name, value)]).unwrap_err();
            assert!(error.starts_with(name) && !error.contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn only_a_variable_that_the_store_reads_must_be_utf_8() {
        let latin1 = || OsString::from_vec(b"m\xfcnchen".to_vec());
        let select = |name: OsString| {
            Variables::select(Provider::S3, Purpose::Cluster, [(name, latin1())]).err()
        };
        for name in [latin1(), "CITY".into(), "AWS_PROFILE".into(), "AZURE_CLIENT_ID".into()] {
            assert_eq!(select(name), None);
        }
        assert_eq!(select("AWS_REGION".into()).unwrap(), "AWS_REGION is not UTF-8");
    }

    #[test]
    fn each_documented_variable_is_read() {
        let page = include_str!("../../../../docs/operations/object-stores.md");
        let rows = page.lines().filter(|line| line.starts_with("| "));
        let words: Vec<_> = rows.flat_map(|row| row.split('`')).collect();
        for provider in [Provider::S3, Provider::Google, Provider::Azure] {
            let names = words.iter().filter(|word| word.starts_with(provider.prefix()));
            let advised = provider.credential_variables().split(" and ");
            for name in names.copied().chain(advised).chain([provider.endpoint_variable()]) {
                assert!(provider.reads(name) && words.contains(&name), "{name}");
            }
        }
    }
}
