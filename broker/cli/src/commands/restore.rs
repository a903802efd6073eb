//! `logmill restore`: turns a generation of a backup into a data directory, or into a cluster's log.

use std::path::PathBuf;

use logmill_backup::{Generation, Location};

use crate::repository::{Unpacked, parse_location, unpack, with_repository};
use crate::{Result, Session, broker, cluster, terminal, usage};

/// Restore a backup into a new data directory, or into a new cluster
///
/// This needs no running broker, and replaces nothing: the directory or the store must be empty. All
/// data is checked against its hashes. If the command is interrupted, run it again.
///
/// The repository is reached with variables such as AWS_ACCESS_KEY_ID. If --store needs other values,
/// give those of the repository the prefix LOGMILL_BACKUP_, as in LOGMILL_BACKUP_AWS_ACCESS_KEY_ID.
///
/// A backup has no keys. Put your copy of the directory `server` into the data directory, or start
/// the brokers with the same --secrets-key as before.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  logmill restore s3://backups/logmill --data /var/lib/logmill\n  logmill restore s3://backups/logmill --generation 20270105 --store s3://data/logmill",
    group = clap::ArgGroup::new("into").required(true)
)]
pub(crate) struct Args {
    /// Backup repository: a directory, or s3://BUCKET/PREFIX, gs:// or az://
    #[arg(value_parser = parse_location)]
    from: Location,
    /// Name of the generation, or its beginning, as listed by `logmill backup ls` [default: the newest]
    #[arg(long, value_name = "NAME")]
    generation: Option<String>,
    /// Data directory of a standalone broker to create
    #[arg(long, value_name = "DIR", group = "into")]
    data: Option<PathBuf>,
    /// Object store of a cluster to create; the temporary directory needs room for the backup twice, and 1 GiB more
    #[arg(long, value_name = "URL", group = "into")]
    store: Option<String>,
    /// Number of shards of the new cluster, a multiple of the backup's [default: the backup's]
    #[arg(long, value_name = "N", conflicts_with = "data", value_parser = clap::value_parser!(u16).range(1..=i64::from(logmill_model::limits::SHARDS_MAX)))]
    shards: Option<u16>,
}

impl Args {
    pub(crate) async fn run(self, session: &mut Session) -> Result<()> {
        let name = self.generation.clone();
        let generation =
            with_repository(&self.from, move |repository| repository.find(name.as_deref())).await?;

        let start = match (&self.data, &self.store) {
            (Some(_), _) if generation.shards > 1 => {
                return Err(usage(format!(
                    "generation {} has {} shards, so it needs a cluster; restore it with --store URL",
                    generation.name, generation.shards
                )));
            }
            (Some(data), _) => {
                unpack(&self.from, &generation, data).await?;
                format!("--data {}", data.display())
            }
            (None, store) => {
                let store = store.as_deref().expect("one of the two flags is required");
                self.seed_cluster(&generation, store).await?;
                format!("--data DIR --store {store}")
            }
        };

        let Generation { name, created_ts, shards, .. } = &generation;
        let report = serde_json::json!({
            "generation": name, "created_ts": created_ts, "shards": self.shards.unwrap_or(*shards),
            "data": self.data, "store": self.store,
        });
        let is_earlier = self.data.is_some() && generation.format < logmill_log::FORMAT_VERSION;
        let upgrade = if is_earlier { " --upgrade-format" } else { "" };
        let text =
            format!("restored generation {name}; start it with `logmill serve {start}{upgrade}`");
        session.output.show(&report, text)?;
        terminal::note(
            "it starts held, and later changes are undone: revoke tokens and erase keys again, and then run `logmill release`",
        );
        Ok(())
    }

    /// Creates a cluster in `store` whose log is that of a generation.
    async fn seed_cluster(&self, generation: &Generation, store: &str) -> Result<()> {
        cluster::ensure_supported()?;
        let scratch = broker::temporary_dir(&std::env::temp_dir(), "logmill-restore")?;
        let unpacked = Unpacked::new(&self.from, generation, scratch.path()).await?;
        let data = scratch.path().join("broker");
        logmill_server::create_data_directory(&data)?;

        let _progress = terminal::spinner("uploading");
        let join = cluster::Join {
            restore_from: Some(unpacked.path()),
            must_be_new: true,
            shard_count: self.shards,
            ..cluster::Join::default()
        };
        join.run(store, &data).await?;
        Ok(())
    }
}
