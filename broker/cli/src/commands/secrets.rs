//! `logmill secrets`: rotates the key that encrypts the secrets in the log.

use anyhow::bail;
use logmill_client::wire::SecretsKeyUse;

use crate::{Result, Session, terminal};

/// Rotate the key that encrypts secrets in the log
///
/// The broker's key file has one key per line. The first encrypts, and all decrypt. To rotate, put
/// a new key first, restart the broker, run `logmill secrets reencrypt`, and remove the old key.
/// Keep a copy of it as long as backups need it.
#[derive(Debug, clap::Subcommand)]
#[command(after_help = "Example:\n  logmill secrets status")]
pub(crate) enum Commands {
    /// Show the secrets keys, and what is encrypted with each
    #[command(after_help = "Example:\n  logmill secrets status")]
    Status,
    /// Encrypt all stored secrets with the first key of the key file
    ///
    /// The secrets themselves stay the same. Clients whose token has an AWS access key reconnect.
    /// In a cluster, all brokers must have the same first key.
    #[command(after_help = "Example:\n  logmill secrets reencrypt")]
    Reencrypt,
}

impl Commands {
    pub(crate) async fn run(self, session: &mut Session) -> Result<()> {
        let admin = session.admin().await?;
        match self {
            Self::Status => show(session, &admin.secrets_keys().await?),
            Self::Reencrypt => {
                let keys = admin.reencrypt_secrets().await?;
                show(session, &keys)?;
                if let Some(key) = keys.iter().find(|key| key.is_needed_besides_the_first()) {
                    bail!(
                        "key {} is still needed by {}; add it to the key file and repeat this, or set those secrets again",
                        key.id,
                        key.used_by.join(", ")
                    );
                }
                if keys.len() == 1 {
                    bail!(
                        "the broker has loaded only one key, and needs it; put a new key first in its key file, and restart it"
                    );
                }
                session.output.text(
                    "only the key that was first when the broker started is needed now; keep a copy of the others for earlier backups",
                )
            }
        }
    }
}

fn show(session: &mut Session, keys: &[SecretsKeyUse]) -> Result<()> {
    for key in keys {
        session.output.json(key)?;
    }
    if keys.is_empty() {
        return session.output.text("the broker has no secrets key, and no secrets");
    }

    let row = |key: &SecretsKeyUse| {
        let role = match key.position {
            Some(1) => "encrypts",
            Some(_) => "decrypts",
            None => "missing",
        };
        vec![key.id.clone(), role.to_owned(), key.secrets.to_string(), key.used_by.join(", ")]
    };
    session.output.table(&["key", "role", "secrets", "used by"], keys.iter().map(row))?;

    if keys.iter().any(|key| key.position.is_none()) {
        terminal::note(
            "the secrets of a missing key cannot be read; add that key to the key file, or set them again",
        );
    }
    Ok(())
}
