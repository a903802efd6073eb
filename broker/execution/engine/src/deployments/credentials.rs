//! Encrypts and compares the credentials that webhooks send to SNS subscribers.
//!
//! A secret header is encrypted for one webhook name and URL, and cannot be decrypted for any
//! other.

use http::header::AUTHORIZATION;
use logmill_catalog::egress::url::parse as parse_url;
use logmill_catalog::egress::webhook_headers::{header_purpose, parse_value};
use logmill_catalog::settings::rejected;
use logmill_model::{DeploymentName, Secret, SecretHeader};
use logmill_runtime::outbox::webhook::unseal_header;
use sha2::{Digest as _, Sha256};

#[cfg(doc)]
use crate::CatalogError;
use crate::Error;
use crate::deployments::Reports;

impl Reports {
    /// Encrypts the `authorization` header for a webhook with this name and URL. The webhook need
    /// not exist yet.
    ///
    /// # Errors
    /// [`CatalogError::DeploymentRejected`] if the URL or the value is invalid;
    /// [`StateError::Secret`](crate::StateError::Secret) if the broker cannot encrypt it.
    pub fn seal_authorization(
        &self,
        name: &DeploymentName,
        url: &str,
        value: &Secret,
    ) -> Result<SecretHeader, Error> {
        let url = parse_url(url).map_err(rejected)?;
        let header = AUTHORIZATION;
        parse_value(&header, value.expose()).map_err(rejected)?;
        let sealed = self.secrets.seal(&header_purpose(name, &url, header.as_str()), value)?;
        Ok(SecretHeader { name: header.to_string(), value: Some(sealed) })
    }

    /// Returns whether an encrypted `header` of the webhook with this name and URL equals `value`.
    /// Returns `false` if the header cannot be decrypted.
    #[must_use]
    pub fn header_equals(
        &self,
        name: &DeploymentName,
        url: &str,
        header: &SecretHeader,
        value: &Secret,
    ) -> bool {
        let Ok(url) = parse_url(url) else { return false };
        // Compare hashes, so that the duration of the comparison reveals no prefix of the secret.
        unseal_header(&self.secrets, name, &url, header)
            .is_ok_and(|known| Sha256::digest(known.expose()) == Sha256::digest(value.expose()))
    }

    /// Returns `header` if it can be decrypted for a webhook with this name and URL. Otherwise
    /// returns the webhook's current header of the same name, since an operator may have set it
    /// again. Returns `None` if neither can be decrypted.
    #[must_use]
    pub fn readable_header(
        &self,
        name: &DeploymentName,
        url: &str,
        header: &SecretHeader,
    ) -> Option<SecretHeader> {
        let url = parse_url(url).ok()?;
        let is_readable =
            |candidate: &SecretHeader| unseal_header(&self.secrets, name, &url, candidate).is_ok();
        if is_readable(header) {
            return Some(header.clone());
        }
        let current = self.db.views.catalog().settings(name)?.webhook()?.secret_headers.clone();
        current.into_iter().find(|other| other.name == header.name && is_readable(other))
    }
}
