//! Encrypts and compares the credentials of SNS subscribers.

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
    /// Encrypts the `authorization` header for a webhook with this name and URL, which need not exist yet.
    ///
    /// # Errors
    /// [`CatalogError::DeploymentRejected`] if the URL or the value is invalid; [`Secret`](crate::StateError::Secret).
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

    /// Decrypts a header of a webhook with this name and URL, and compares it with `value`. False if it cannot
    /// be decrypted.
    #[must_use]
    pub fn header_equals(
        &self,
        name: &DeploymentName,
        url: &str,
        header: &SecretHeader,
        value: &Secret,
    ) -> bool {
        let Ok(url) = parse_url(url) else { return false };
        // Hashes, so that the time of the comparison reveals no prefix of the secret.
        unseal_header(&self.secrets, name, &url, header)
            .is_ok_and(|known| Sha256::digest(known.expose()) == Sha256::digest(value.expose()))
    }

    /// Returns `header` if it can be decrypted for a webhook with this name and URL. Otherwise, returns the
    /// webhook's current header of that name if that can: an operator may have set it again.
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
