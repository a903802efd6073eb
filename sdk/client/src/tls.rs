//! The client's TLS configurations, which verify the broker's certificate by a pinned
//! fingerprint or by certificate authorities.

use std::sync::{Arc, OnceLock};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
    SupportedProtocolVersion,
};

use crate::{Error, Fingerprint, Trust};

/// The fingerprints of a pinned certificate, and of a different one that the broker has presented.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Mismatch {
    pub(crate) expected: Fingerprint,
    pub(crate) found: Fingerprint,
}

/// The place where a handshake's verifier records a [`Mismatch`], which the TLS error cannot carry.
pub(crate) type MismatchSlot = Arc<OnceLock<Mismatch>>;

/// Creates the TLS configuration for one QUIC handshake. If the broker's certificate is not the pinned
/// one, the verifier records that in `mismatch`.
pub(crate) fn client_config(trust: &Trust, mismatch: &MismatchSlot) -> Result<ClientConfig, Error> {
    config(std::slice::from_ref(trust), mismatch, &[&rustls::version::TLS13], logmill_wire::ALPN)
}

/// Creates the TLS configuration for the HTTP request that opens a tunnel. The certificate must
/// satisfy one element of `trust`.
#[cfg(feature = "tunnel")]
pub(crate) fn https_config(trust: &[Trust]) -> Result<ClientConfig, Error> {
    config(trust, &MismatchSlot::default(), rustls::ALL_VERSIONS, b"http/1.1")
}

fn config(
    trust: &[Trust],
    mismatch: &MismatchSlot,
    versions: &[&'static SupportedProtocolVersion],
    protocol: &[u8],
) -> Result<ClientConfig, Error> {
    let provider = Arc::new(ring::default_provider());
    let mut alternatives = Vec::new();
    for trust in trust {
        match Trusted::new(trust, mismatch, &provider) {
            Ok(trusted) => alternatives.push(trusted),
            Err(error) if alternatives.is_empty() => return Err(error),
            // A pinned certificate needs no authorities.
            Err(_) => {}
        }
    }

    let mut config = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(versions)
        .map_err(|error| Error::Options(format!("cannot configure TLS: {error}")))?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Verifier { alternatives, provider }))
        .with_no_client_auth();
    config.alpn_protocols = vec![protocol.to_vec()];
    Ok(config)
}

/// The certificates that a [`Verifier`] accepts.
#[derive(Debug)]
enum Trusted {
    /// The single certificate with this fingerprint, regardless of its name and dates.
    Certificate(Fingerprint, MismatchSlot),
    /// Certificates signed by these authorities, for the expected name and within their dates.
    SignedBy(Vec<CertificateDer<'static>>, Arc<WebPkiServerVerifier>),
}

impl Trusted {
    fn new(
        trust: &Trust,
        mismatch: &MismatchSlot,
        provider: &Arc<CryptoProvider>,
    ) -> Result<Self, Error> {
        match trust {
            Trust::Fingerprint(expected) => Ok(Self::Certificate(*expected, Arc::clone(mismatch))),
            Trust::Roots(roots) => Self::signed_by(roots.clone(), provider),
            // Unreadable certificates are skipped: others may work.
            Trust::System => {
                Self::signed_by(rustls_native_certs::load_native_certs().certs, provider)
            }
        }
    }

    fn signed_by(
        authorities: Vec<CertificateDer<'static>>,
        provider: &Arc<CryptoProvider>,
    ) -> Result<Self, Error> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(authorities.iter().cloned());
        let verifier =
            WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::clone(provider));
        let verifier = verifier.build().map_err(|_| {
            let text = "no trusted certificate authority; set the one that signed the broker's certificate with --ca FILE or LOGMILL_CA";
            Error::Options(text.to_owned())
        })?;
        Ok(Self::SignedBy(authorities, verifier))
    }

    /// Verifies a certificate, with the parameters of [`ServerCertVerifier::verify_server_cert`].
    fn verify(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let (authorities, verifier) = match self {
            Self::SignedBy(authorities, verifier) => (authorities, verifier),
            Self::Certificate(expected, mismatch) => {
                let found = Fingerprint::from_certificate(end_entity);
                if found == *expected {
                    return Ok(ServerCertVerified::assertion());
                }
                // A handshake verifies one certificate; if there were two, the first would be
                // reported.
                let _ = mismatch.set(Mismatch { expected: *expected, found });
                return Err(CertificateError::ApplicationVerificationFailure.into());
            }
        };

        match verifier.verify_server_cert(
            end_entity,
            intermediates,
            server_name,
            ocsp_response,
            now,
        ) {
            // A self-signed certificate that is marked as an authority, as created by `openssl req
            // -x509`. Its dates are valid, otherwise the error would be a different one.
            Err(rustls::Error::InvalidCertificate(CertificateError::Other(_)))
                if authorities.iter().any(|authority| authority == end_entity) =>
            {
                verify_server_name(&ParsedCertificate::try_from(end_entity)?, server_name)?;
                Ok(ServerCertVerified::assertion())
            }
            verified => verified,
        }
    }
}

/// Verifies that the broker's certificate is trusted, and by the signature in the handshake that
/// the broker has its private key.
#[derive(Debug)]
struct Verifier {
    /// The certificate must be accepted by one of these.
    alternatives: Vec<Trusted>,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let mut result = Err(CertificateError::UnknownIssuer.into());
        for trusted in &self.alternatives {
            result = trusted.verify(end_entity, intermediates, server_name, ocsp_response, now);
            if result.is_ok() {
                break;
            }
        }
        result
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls12_signature(message, certificate, signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
