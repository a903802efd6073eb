//! Upgrades a catalog written by an older broker when the log is opened.

use logmill_model::{CommitClass, Timestamp};

use crate::Error;
use crate::database::{CatalogChange, Database};
use crate::internal::{CatalogRecord, DeploymentRecord, UpgradePoint};
use crate::seed::new_secret;
use crate::views::catalog::CatalogCopy;

/// The most deployments that one commit upgrades.
const DEPLOYMENTS_MAX: usize = 1000;

/// Gives each deployment without a secret a new one. Must finish before any deployment starts.
pub async fn add_secrets(db: &Database, point: UpgradePoint) -> Result<(), Error> {
    let is_old = |record: &DeploymentRecord| record.secret.is_none();
    let plan = |catalog: &CatalogCopy| {
        let mut change =
            CatalogChange { class: CommitClass::Housekeeping, ..CatalogChange::default() };
        for (name, record) in
            catalog.deployments().filter(|(_, record)| is_old(record)).take(DEPLOYMENTS_MAX)
        {
            let record = DeploymentRecord {
                secret: Some(new_secret()?),
                upgrade: Some(point),
                ..(**record).clone()
            };
            change.catalog.push(CatalogRecord::Deployment(name.clone(), Some(record)));
        }
        Ok((change, ()))
    };
    // While the catalog is quarantined, it cannot change and no module runs.
    while db.quarantine.everything().is_none()
        && db.views.catalog().deployments().any(|(_, record)| is_old(record))
    {
        db.change_catalog(plan).await?;
    }
    Ok(())
}

impl Database {
    /// The time up to which records got ids from their position alone; `None` if there are no such records.
    #[must_use]
    pub fn upgrade_time(&self) -> Option<Timestamp> {
        let catalog = self.views.catalog();
        catalog.deployments().find_map(|(_, record)| Some(record.upgrade?.time))
    }
}
