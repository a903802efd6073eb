//! The file `connection.json` in the data directory, which tells programs on this machine how to
//! connect to the broker.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

use logmill_engine::{BrokerAddress, SecretsKey};
use logmill_model::ModuleDigest;
use logmill_service::{LinkCredential, hash_token};
use logmill_wire::Protocol;
use serde::{Serialize, Serializer};
use serde_with::skip_serializing_none;

use crate::{Error, Settings, private_file};

/// The contents of `connection.json`. It does not implement `Debug`, because the token is a secret.
#[skip_serializing_none]
#[derive(Clone, PartialEq, Eq, Serialize)]
pub struct ConnectionFile {
    /// The QUIC address.
    pub address: SocketAddr,
    /// The HTTP address.
    pub http: SocketAddr,
    /// The address of each other TCP listener that is enabled. In the file, each is a field with
    /// the name of its protocol.
    #[serde(flatten, serialize_with = "serialize_by_protocol")]
    pub listeners: Vec<(Protocol, SocketAddr)>,
    /// The SHA-256 of the server's certificate (DER), in hexadecimal.
    pub fingerprint: String,
    /// A host name from the operator's certificate, or the broker's IP address if that certificate
    /// has none. `None` if the broker has created its own certificate. When the operator's
    /// certificate is renewed, only this file gets the new fingerprint, so clients with a copy of
    /// the file verify the certificate authority and this name instead.
    pub server_name: Option<String>,
    /// The operator token that the server created. `None` if the operator provides a token file,
    /// which holds only hashes.
    pub token: Option<String>,
    /// The data directory, for programs on the same machine.
    pub data: PathBuf,
}

fn serialize_by_protocol<S: Serializer>(
    listeners: &[(Protocol, SocketAddr)],
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_map(listeners.iter().map(|(protocol, address)| (protocol.as_str(), address)))
}

impl ConnectionFile {
    /// Writes the file, readable only by its owner.
    ///
    /// # Errors
    /// [`Error::File`].
    pub fn write(&self, path: &Path) -> Result<(), Error> {
        let mut json = serde_json::to_vec(self)
            .map_err(|cause| Error::file("serialize", path, cause.into()))?;
        json.push(b'\n');
        private_file::write(path, &json)
    }

    /// The addresses and the hashes of credentials that this broker publishes to the other brokers
    /// of its cluster, and to their clients. The addresses have the host of the setting
    /// `advertise`, or else are the local ones. The setting `kafka_advertise` replaces the address
    /// for Kafka.
    pub(crate) fn advertised(
        &self,
        settings: &Settings,
        link: Option<LinkCredential>,
        secrets_key: Option<&SecretsKey>,
    ) -> BrokerAddress {
        let at = |address: SocketAddr| match &settings.advertise {
            Some(host) => format!("{host}:{}", address.port()),
            None => address.to_string(),
        };
        let kafka = self.listeners.iter().find(|(protocol, _)| *protocol == Protocol::Kafka);
        BrokerAddress {
            quic: at(self.address),
            kafka: kafka
                .map(|(_, kafka)| settings.kafka_advertise.clone().unwrap_or_else(|| at(*kafka))),
            http: at(self.http),
            fingerprint: self.fingerprint.clone(),
            token: self.token.as_deref().map(|token| ModuleDigest(hash_token(token)).to_string()),
            link,
            secrets_key: secrets_key.map(|key| key.id().to_owned()),
        }
    }
}

/// The address at which local programs reach a listener: loopback if it listens on all addresses,
/// and otherwise its own.
pub(crate) fn reachable(address: SocketAddr) -> SocketAddr {
    let ip = match address.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    };
    SocketAddr::new(ip, address.port())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_has_the_documented_names() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("connection.json");
        let mut file = ConnectionFile {
            address: reachable("0.0.0.0:7".parse().unwrap()),
            http: reachable("[::]:8".parse().unwrap()),
            listeners: Vec::new(),
            fingerprint: "ab".to_owned(),
            server_name: None,
            token: Some("t".to_owned()),
            data: "/d".into(),
        };
        file.write(&path).unwrap();
        assert_eq!(
            private_file::read(&path).unwrap().unwrap(),
            "{\"address\":\"127.0.0.1:7\",\"http\":\"[::1]:8\",\"fingerprint\":\"ab\",\"token\":\"t\",\"data\":\"/d\"}\n"
        );
        file.token = None;
        file.server_name = Some("broker.example".to_owned());
        file.write(&path).unwrap();
        let text = private_file::read(&path).unwrap().unwrap();
        assert!(!text.contains("token"));
        assert!(text.contains("\"server_name\":\"broker.example\""), "{text}");
    }
}
