//! `logmill token`: creates, lists and revokes tokens.

use std::time::Duration;

use clap::Subcommand;
use logmill_client::AwsToken;
use logmill_model::{Right, Rights, TokenName, TopicPattern};

use crate::confirm::ConfirmFlag;
use crate::quantity::{format_time, parse_ms};
use crate::{Result, Session};

/// Create, list and revoke tokens: what clients may do
///
/// A client connects with a token in LOGMILL_TOKEN and the broker's address in LOGMILL_CONNECT=quic://HOST:PORT; a connection
/// file has a token of its own. Kafka's clients send the name as user and the secret as password. Without a token, a client has
/// the rights of the token `anonymous`, if that exists.
#[derive(Debug, Subcommand)]
#[command(after_help = "Example:\n  \
    logmill token create shop --allow produce --allow consume --topic 'orders.*'")]
pub(crate) enum Commands {
    /// Create a token, and print its secret once
    #[command(after_help = "Example:\n  \
        logmill token create shop --allow produce --allow consume --topic 'orders.*'\n  \
        logmill token create anonymous --allow consume --topic 'public.*'\n  \
        logmill token create mailer --allow admin --topic 'mails*' --aws")]
    Create {
        /// Name of the token; `anonymous` stands for clients without one
        name: TokenName,
        /// What it allows: produce, consume, deploy or admin (all of them); may be repeated
        #[arg(long, value_name = "RIGHT", required = true)]
        allow: Vec<Right>,
        /// The topics, as one pattern: * stands for any text
        #[arg(long, value_name = "PATTERN", default_value = "*")]
        topic: TopicPattern,
        /// End it after this time, e.g. 30d
        #[arg(long, value_name = "D", value_parser = parse_ms)]
        expires: Option<u64>,
        /// Also print an access key and its secret, for clients of the SQS API
        #[arg(long)]
        aws: bool,
        /// Revoke the existing token of this name, and disconnect its clients
        #[arg(long)]
        replace: bool,
    },
    /// List tokens, without their secrets
    #[command(after_help = "Example:\n  logmill token ls")]
    Ls,
    /// Revoke a token, and disconnect its clients
    #[command(after_help = "Example:\n  logmill token revoke shop --yes")]
    Revoke {
        /// The token
        name: TokenName,
        #[command(flatten)]
        confirm: ConfirmFlag,
    },
}

impl Commands {
    pub(crate) async fn run(self, session: &mut Session) -> Result<()> {
        match self {
            Self::Create { name, allow, topic, expires, replace, aws: true } => {
                let rights = Rights { allow: allow.into_iter().collect(), topic };
                let lasts = expires.map(Duration::from_millis);
                let admin = session.admin().await?;
                let created = admin.create_aws_token(name.clone(), rights, lasts, replace).await?;
                let AwsToken { token, access_key, secret_key } = created;
                let text = format!(
                    "token       {token}\naccess key  {access_key}\nsecret key  {secret_key}"
                );
                let created = serde_json::json!({"name": name, "token": token, "access_key": access_key, "secret_key": secret_key});
                session.output.show_lines(&created, text)
            }
            Self::Create { name, allow, topic, expires, replace, aws: false } => {
                let rights = Rights { allow: allow.into_iter().collect(), topic };
                let lasts = expires.map(Duration::from_millis);
                let token = session
                    .admin()
                    .await?
                    .create_token(name.clone(), rights, lasts, replace)
                    .await?;
                let created = serde_json::json!({"name": name, "token": token});
                let text = if token.is_empty() {
                    format!("clients without a token now have the rights of {name}")
                } else {
                    token
                };
                session.output.show(&created, text)
            }
            Self::Ls => {
                let tokens = session.admin().await?.tokens().await?;
                tokens.iter().try_for_each(|token| session.output.json(token))?;
                let rows = tokens.iter().map(|it| {
                    let allow: Vec<&str> = it.rights.allow.iter().map(|it| it.as_str()).collect();
                    vec![
                        it.name.to_string(),
                        allow.join(", "),
                        it.rights.topic.to_string(),
                        format_time(it.created_ts),
                        it.expires_ts.map_or_else(|| "never".to_owned(), format_time),
                    ]
                });
                let columns = ["token", "allows", "topics", "created", "expires"];
                session.output.table(&columns, rows.collect())
            }
            Self::Revoke { name, confirm } => {
                confirm.require(&format!("revoke token {name} and disconnect its clients"))?;
                session.admin().await?.revoke_token(name.clone()).await?;
                let revoked = serde_json::json!({"revoked": name});
                session.output.show(&revoked, format_args!("revoked token {name}"))
            }
        }
    }
}
