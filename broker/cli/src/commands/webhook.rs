//! `logmill webhook`: sends the records of topics to URLs.

pub(crate) mod header;

use clap::{Args, Subcommand};
use itertools::Itertools as _;
use logmill_build::project::settings::{WebhookDeliverySettings, WebhookLimitSettings};
use logmill_model::{Backoff, DeploymentName, RecordSelection, TopicName, World};
use logmill_wire::{
    AlterWebhook, CreateWebhook, DeploymentDescription, Mode, WebhookHeader, WebhookSecret,
};

use crate::commands::deployment;
use crate::commands::deployment::{describe, logs, resume};
use crate::commands::module::deploy::format_changes;
use crate::confirm::ConfirmFlag;
use crate::output::row;
use crate::quantity::format_time;
use crate::{Result, Session, usage};

/// Deliver records to HTTP endpoints
///
/// Each record is sent as the body of a POST request, signed according to Standard Webhooks. A 2xx
/// response ends its delivery. After a timeout, a failed connection, a redirect or a status such as 429
/// or 503, the record is retried, and becomes a dead letter after --max-attempts failures. Most 4xx
/// statuses make it a dead letter at once. `logmill dlq show NAME` lists the dead letters with their
/// errors.
#[derive(Debug, Subcommand)]
#[command(after_help = "Example:\n  \
    logmill webhook create billing --on orders --url https://example.com/hooks/orders")]
pub(crate) enum Commands {
    Create(CreateArgs),
    /// List webhooks
    #[command(after_help = "Example:\n  logmill webhook ls")]
    Ls,
    /// Show a webhook's settings, progress and counts
    #[command(after_help = "Example:\n  logmill webhook describe billing")]
    Describe {
        /// The webhook
        name: DeploymentName,
    },
    /// Pause a webhook
    ///
    /// It starts no further requests, and its records wait in their topics.
    #[command(after_help = "Example:\n  logmill webhook pause billing")]
    Pause {
        /// The webhook
        name: DeploymentName,
    },
    /// Resume a paused webhook
    #[command(
        mut_arg("name", |arg| arg.help("The webhook")),
        after_help = "Example:\n  logmill webhook resume billing"
    )]
    Resume(resume::Args),
    /// Show a webhook's log, such as its failed requests
    ///
    /// The broker keeps only the newest lines, and none across a restart.
    #[command(
        mut_arg("name", |arg| arg.help("The webhook")),
        after_help = "Example:\n  logmill webhook logs billing -f"
    )]
    Logs(logs::Args),
    /// Move a webhook to a position, to send records again or to skip them
    #[command(
        mut_arg("name", |arg| arg.help("The webhook")),
        after_help = "Example:\n  logmill webhook reset billing --to -15m --yes"
    )]
    Reset(deployment::Reset),
    Alter(AlterArgs),
    /// Replace the secret of a webhook, and print the new one once
    ///
    /// For one day, requests are signed with both secrets. If the broker has lost its secrets key, this
    /// repairs the webhook; pass each secret header again. `logmill webhook alter` keeps the secret.
    #[command(after_help = "Example:\n  logmill webhook rotate billing")]
    Rotate {
        /// The webhook
        name: DeploymentName,
        #[command(flatten)]
        changes: HeaderChanges,
    },
    /// Delete a webhook, or a whole SNS subscription
    ///
    /// Its cursors are deleted with it. Its topics remain, except for a dead-letter topic that was
    /// created for the subscription.
    #[command(after_help = "Example:\n  logmill webhook delete billing --yes")]
    Delete {
        /// The webhook
        name: DeploymentName,
        #[command(flatten)]
        confirm: ConfirmFlag,
    },
}

#[derive(Debug, Args)]
pub(crate) struct HeaderChanges {
    /// Set this header, as in `logmill webhook create`; may be repeated
    #[arg(long = "header", value_name = "NAME=VALUE")]
    headers: Vec<String>,
    /// Remove this header; may be repeated
    #[arg(long = "remove-header", value_name = "NAME")]
    removed: Vec<String>,
}

impl HeaderChanges {
    /// Returns the headers to set, with their secrets read, followed by those to remove.
    fn read(self) -> Result<Vec<WebhookHeader>> {
        let mut headers = read_headers(&self.headers)?;
        let removal = |name| WebhookHeader { name, value: None, is_secret: false };
        headers.extend(self.removed.into_iter().map(removal));
        Ok(headers)
    }
}

/// Create a webhook, and print its secret once
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  \
    logmill webhook create billing --on orders --url https://example.com/hooks/orders --from earliest")]
pub(crate) struct CreateArgs {
    /// Name of the webhook
    name: DeploymentName,
    /// Source topics; created if missing
    #[arg(long, num_args = 1.., value_name = "TOPIC", required = true)]
    on: Vec<TopicName>,
    /// Destination URL
    #[arg(long)]
    url: String,
    /// Header of each request; may be repeated. A value that ends with the word env:VARIABLE or
    /// file:PATH gets a secret from there, which is stored encrypted: 'authorization=Bearer env:TOKEN'
    #[arg(long = "header", value_name = "NAME=VALUE")]
    headers: Vec<String>,
    /// Send only the records that this filter selects
    #[arg(long, value_name = "DEPLOYMENT")]
    filter: Option<DeploymentName>,
    /// Send only the records for which this expression is true, e.g. 'value.amount > 100'
    #[arg(long = "where", value_name = "CEL")]
    expression: Option<String>,
    #[command(flatten)]
    delivery: WebhookDeliverySettings,
    #[command(flatten)]
    limits: WebhookLimitSettings,
    /// Allow a URL that resolves to a private, loopback or link-local address
    #[arg(long)]
    allow_private: bool,
}

/// Change the URL, headers, selection, retries or limits of a webhook, and keep its secret
///
/// The changes also apply to records that are waiting or awaiting a retry.
#[derive(Debug, Args)]
#[command(
    after_help = "Example:\n  logmill webhook alter billing --rate 100/m --concurrency 4 --timeout 2m\n  \
    logmill webhook alter billing --url https://example.com/hooks/v2"
)]
pub(crate) struct AlterArgs {
    /// The webhook
    name: DeploymentName,
    /// Destination URL. Another scheme, host or port inherits neither --allow-private nor secret
    /// headers; set or remove each of those headers
    #[arg(long)]
    url: Option<String>,
    /// Allow a URL that resolves to a private, loopback or link-local address
    #[arg(long)]
    allow_private: bool,
    #[command(flatten)]
    changes: HeaderChanges,
    /// Send only the records that this filter selects; replaces the current filter and expression
    #[arg(long, value_name = "DEPLOYMENT")]
    filter: Option<DeploymentName>,
    /// Send only the records for which this expression is true; replaces the current filter and expression
    #[arg(long = "where", value_name = "CEL")]
    expression: Option<String>,
    /// Remove the filter and the expression
    #[arg(long, conflicts_with_all = ["filter", "expression"])]
    remove_filter: bool,
    /// Failed attempts before a record is dead-lettered
    #[arg(long, value_name = "N")]
    max_attempts: Option<u32>,
    /// Delay before a retry: fixed:D, exp:D..D or list:D,D,…
    #[arg(long)]
    backoff: Option<Backoff>,
    #[command(flatten)]
    limits: WebhookLimitSettings,
    #[command(flatten)]
    confirm: ConfirmFlag,
}

impl AlterArgs {
    async fn run(self, session: &mut Session) -> Result<()> {
        let selection = RecordSelection { expression: self.expression, filter: self.filter };
        let request = AlterWebhook {
            name: self.name,
            url: self.url,
            allow_private: self.allow_private,
            selection: (self.remove_filter || !selection.selects_all()).then_some(selection),
            max_attempts: self.max_attempts,
            backoff: self.backoff,
            rate: self.limits.rate,
            concurrency: self.limits.concurrency,
            timeout_ms: self.limits.timeout_ms,
            headers: self.changes.read()?,
            mode: Mode::default(),
        };
        if request == AlterWebhook::new(request.name.clone()) {
            return Err(usage(
                "nothing to change; use --url, --allow-private, --where, --filter, --remove-filter, \
                 --max-attempts, --backoff, --rate, --concurrency, --timeout, --header or --remove-header",
            ));
        }
        let admin = session.admin().await?;
        let altered =
            self.confirm.deploy(&admin, logmill_wire::ops::WebhookAlter(Box::new(request))).await?;
        let changes = format_changes(&altered.changed);
        let text = format!("webhook {}, version {}{changes}", altered.name, altered.version);
        session.output.show_lines(&altered, text)
    }
}

impl Commands {
    pub(crate) async fn run(self, session: &mut Session) -> Result<()> {
        match self {
            Self::Create(args) => {
                let headers = read_headers(&args.headers)?;
                let CreateArgs { name, on, url, filter, expression, allow_private, .. } = args;
                let WebhookDeliverySettings { from, max_attempts, backoff, order } = args.delivery;
                let request = CreateWebhook {
                    shard_offset: None,
                    name,
                    on,
                    url,
                    filter,
                    expression,
                    allow_private,
                    from,
                    max_attempts,
                    backoff,
                    order,
                    rate: args.limits.rate.and_then(Option::from),
                    concurrency: args.limits.concurrency.and_then(Option::from),
                    timeout_ms: args.limits.timeout_ms,
                    headers,
                    owner: None,
                    paused: false,
                };
                let created = session.admin().await?.create_webhook(request).await?;
                show_secret(session, &created)
            }
            Self::Alter(args) => args.run(session).await,
            Self::Rotate { name, changes } => {
                let headers = changes.read()?;
                let rotated =
                    session.admin().await?.rotate_webhook_with_headers(name, headers).await?;
                show_secret(session, &rotated)
            }
            Self::Ls => {
                let mut webhooks = session.admin().await?.deployments().await?;
                webhooks.retain(|deployment| deployment.world == World::Webhook);
                let columns = [
                    "webhook",
                    "url",
                    "state",
                    "on",
                    "lag",
                    "done",
                    "dead-lettered",
                    "expression failures",
                ];
                session.output.list(&webhooks, &columns, row)
            }
            Self::Describe { name } => deployment::show(session, name, Some(World::Webhook)).await,
            Self::Pause { name } => deployment::pause(session, name, Some(World::Webhook)).await,
            Self::Resume(args) => args.run(session, Some(World::Webhook)).await,
            Self::Logs(args) => args.run(session).await,
            Self::Reset(reset) => {
                deployment::require(&session.admin().await?, &reset.name, Some(World::Webhook))
                    .await?;
                reset.run(session, deployment::Forget::default()).await
            }
            Self::Delete { name, confirm } => {
                deployment::delete(session, name, Some(World::Webhook), confirm).await
            }
        }
    }
}

fn read_headers(flags: &[String]) -> Result<Vec<WebhookHeader>> {
    flags.iter().map(|flag| header::read(flag)).collect()
}

/// Prints a webhook's new signing secret, which the broker does not return again.
fn show_secret(session: &mut Session, webhook: &WebhookSecret) -> Result<()> {
    let WebhookSecret { name, version, secret, previous_until } = webhook;
    let secret = String::from_utf8_lossy(secret.expose());
    let object = serde_json::json!({
        "name": name,
        "version": version,
        "secret": secret,
        "previous_until_ts": previous_until,
    });
    session.output.show(&object, &secret)?;
    session.output.text(match previous_until.map(format_time) {
        Some(until) => format!("requests are also signed with the previous secret until {until}"),
        None => "receivers verify signatures with this secret; it is not shown again".to_owned(),
    })
}

fn row(deployment: &DeploymentDescription) -> Vec<String> {
    let url = deployment.settings.webhook().map(|webhook| webhook.url.clone()).unwrap_or_default();
    let DeploymentDescription { name, counts, .. } = deployment;
    let state = deployment.display_state();
    let on = deployment.sources.iter().join(",");
    let failures = describe::failures(deployment);
    row![name, url, state, on, deployment.lag(), counts.done, counts.dead_lettered, failures]
}
