//! The server's TLS certificate and key, which the server creates or the operator provides.
//!
//! A *link* is a connection between two brokers of a cluster, and has credentials of its own. A
//! certificate's *fingerprint* is its SHA-256.

mod validity;

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use ::ring::hmac;
use logmill_quic::{LINK_ALPN, LinkAcceptor, transport};
use logmill_service::{LinkCredential, hash_token, random_token};
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair};
use rustls::crypto::ring;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use sha2::{Digest, Sha256};

use crate::{Error, private_file};
use validity::Validity;

/// The names in a self-signed certificate. Clients check its fingerprint and ignore the names.
const NAMES: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// A certificate chain, leaf first, and its key.
#[derive(Debug)]
pub(crate) struct TlsIdentity {
    certified: CertifiedKey,
    /// The period in which the certificate is valid.
    pub(crate) validity: Validity,
    /// An HMAC key that is derived from the private key, for
    /// [`derive_secret`](Self::derive_secret).
    secret: hmac::Key,
}

impl TlsIdentity {
    /// Reads the self-signed certificate in this file, or creates it if the file is missing.
    /// Certificate and key share one file, so that a crash cannot leave one without the other.
    pub(crate) fn load_or_create(path: &Path) -> Result<Self, Error> {
        let pem = match private_file::read(path)? {
            Some(pem) => pem,
            None => {
                let pem = create_pem()?;
                private_file::write(path, pem.as_bytes())?;
                pem
            }
        };
        Self::from_pem(path, &pem, path, &pem)
    }

    /// Creates a self-signed certificate that is not stored.
    pub(crate) fn temporary() -> Result<Self, Error> {
        let pem = create_pem()?;
        let label = Path::new("the certificate in memory");
        Self::from_pem(label, &pem, label, &pem)
    }

    /// Reads the operator's certificate chain and key from their files.
    pub(crate) fn load(chain: &Path, key: &Path) -> Result<Self, Error> {
        let chain_pem = private_file::read_public(chain)?;
        let key_pem = private_file::read_provided(key)?
            .ok_or_else(|| Error::file("read", key, std::io::ErrorKind::NotFound.into()))?;
        Self::from_pem(chain, &chain_pem, key, &key_pem)
    }

    /// Parses a certificate chain and its key. The paths `chain` and `key` serve only for error
    /// messages.
    fn from_pem(chain: &Path, chain_pem: &str, key: &Path, key_pem: &str) -> Result<Self, Error> {
        let certificates = CertificateDer::pem_slice_iter(chain_pem.as_bytes())
            .collect::<Result<Vec<_>, _>>()
            .map_err(|cause| Error::content(chain, format!("is not a PEM certificate: {cause}")))?;
        if certificates.is_empty() {
            let problem =
                "contains no PEM certificate; if the broker created it, delete it to get a new one";
            return Err(Error::content(chain, problem));
        }
        let validity = Validity::from_chain(&certificates).map_err(|cause| {
            Error::content(chain, format!("is not an X.509 certificate: {cause}"))
        })?;

        let private = PrivateKeyDer::from_pem_slice(key_pem.as_bytes()).map_err(|cause| {
            Error::content(key, format!("contains no PEM private key: {cause}"))
        })?;
        let secret = hmac::Key::new(hmac::HMAC_SHA256, private.secret_der());
        let certified = CertifiedKey::from_der(certificates, private, &ring::default_provider());
        certified.map(|certified| Self { certified, validity, secret }).map_err(|cause| {
            let problem =
                format!("cannot be used with the private key in {}: {cause}", key.display());
            Error::content(chain, problem)
        })
    }

    /// The SHA-256 of the leaf certificate, in hexadecimal, which clients check.
    pub(crate) fn fingerprint(&self) -> String {
        format!("{:x}", Sha256::digest(&self.certified.cert[0]))
    }

    /// Whether this identity and `other` present the same certificate chain.
    pub(crate) fn has_chain_of(&self, other: &Self) -> bool {
        self.certified.cert == other.certified.cert
    }

    /// The first host name in the leaf certificate, if it has any. A wildcard is replaced by a
    /// label, to get a name that it covers.
    pub(crate) fn host_name(&self) -> Option<String> {
        let leaf = webpki::EndEntityCert::try_from(&self.certified.cert[0]).ok()?;
        leaf.valid_dns_names().next().map(|name| name.replace('*', "logmill"))
    }

    /// Derives a secret for `name` from the private key. It is stable across restarts and reveals
    /// nothing about the key.
    pub(crate) fn derive_secret(&self, name: &[u8]) -> hmac::Tag {
        hmac::sign(&self.secret, name)
    }

    /// Creates a TLS 1.3 configuration with this certificate, without session resumption. With
    /// `alpn`, it negotiates only that protocol.
    pub(crate) fn to_tls(&self, alpn: Option<&[u8]>) -> Result<rustls::ServerConfig, Error> {
        let provider = Arc::new(ring::default_provider());
        let mut tls = rustls::ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(self.certified.clone())));
        tls.alpn_protocols = alpn.into_iter().map(<[u8]>::to_vec).collect();
        tls.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
        tls.send_tls13_tickets = 0;
        Ok(tls)
    }
}

/// The credentials of this process for links between brokers. They are independent of the operator's
/// certificate and tokens, which a proxy or a client may also have.
pub(crate) struct LinkIdentity {
    tls: TlsIdentity,
    pub(crate) secret: String,
}

impl LinkIdentity {
    pub(crate) fn generate() -> Result<Self, Error> {
        let secret = random_token().map_err(|fault| Error::create("link secret", fault.text))?;
        Ok(Self { tls: TlsIdentity::temporary()?, secret })
    }

    /// The hashes of this certificate and secret, by which other brokers recognize this broker.
    pub(crate) fn credential(&self) -> LinkCredential {
        let secret_hash = hex::encode(hash_token(&self.secret));
        LinkCredential { fingerprint: self.tls.fingerprint(), secret_hash }
    }

    /// Creates the acceptor for the links that other brokers open to the endpoint at `address`.
    pub(crate) fn acceptor(&self, address: SocketAddr) -> Result<LinkAcceptor, Error> {
        let is_loopback = address.ip().is_loopback();
        let config = transport::server_config(self.tls.to_tls(Some(LINK_ALPN))?, is_loopback)
            .map_err(|cause| Error::Listen { address, cause })?;
        Ok(LinkAcceptor::new(&config, &self.credential(), is_loopback))
    }
}

fn create_pem() -> Result<String, Error> {
    self_signed().map_err(|cause| Error::create("certificate", cause))
}

fn self_signed() -> Result<String, rcgen::Error> {
    let key = KeyPair::generate()?;
    let mut parameters = CertificateParams::new(NAMES.map(str::to_owned))?;
    parameters.distinguished_name = DistinguishedName::new();
    parameters.distinguished_name.push(DnType::CommonName, "logmill");
    let certificate = parameters.self_signed(&key)?;
    Ok(certificate.pem() + &key.serialize_pem())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_certificate_is_created_once_and_is_private() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("identity.pem");
        let first = TlsIdentity::load_or_create(&path).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        let second = TlsIdentity::load_or_create(&path).unwrap();
        assert_eq!(first.fingerprint(), second.fingerprint());
        assert_eq!(first.fingerprint().len(), 64);
        let other = TlsIdentity::load_or_create(&directory.path().join("other.pem")).unwrap();
        assert_ne!(first.fingerprint(), other.fingerprint());
        let tls = second.to_tls(Some(b"x/1")).unwrap();
        assert_eq!(tls.alpn_protocols, [b"x/1".to_vec()]);
    }

    #[test]
    fn given_files_are_read_and_a_wrong_one_is_named() {
        let directory = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            let path = directory.path().join(name);
            private_file::write(&path, text.as_bytes()).unwrap();
            path
        };
        let pem = self_signed().unwrap();
        let at = pem.find("-----BEGIN PRIVATE").unwrap();
        let chain = write("chain.pem", &pem[..at]);
        let key = write("key.pem", &pem[at..]);
        let identity = TlsIdentity::load(&chain, &key).unwrap();
        identity.to_tls(Some(b"x")).unwrap();
        let empty = write("empty.pem", "");
        for (chain, key, expected) in [
            (&empty, &key, "empty.pem contains no PEM certificate"),
            (&chain, &chain, "chain.pem contains no PEM private key"),
            (&chain, &directory.path().join("none.pem"), "none.pem"),
        ] {
            let text = TlsIdentity::load(chain, key).unwrap_err().to_string();
            assert!(text.contains(expected), "{text}");
        }
        let other = self_signed().unwrap();
        let wrong = write("wrong.pem", &other[other.find("-----BEGIN PRIVATE").unwrap()..]);
        let text = TlsIdentity::load(&chain, &wrong).unwrap_err().to_string();
        assert!(text.contains("chain.pem") && text.contains("wrong.pem"), "{text}");
    }
}
