//! Lists and compares the stored versions of a deployment.

use logmill_catalog::planner::difference;
use logmill_model::DeploymentName;
use logmill_wire::{SettingChange, VersionDescription};

#[cfg(doc)]
use crate::CatalogError;
use crate::Error;
use crate::deployments::Reports;
use crate::reconciler::transition::settled_by_version;

impl Reports {
    /// Returns the stored versions of a deployment, newest first, each with its differences from
    /// the previous one.
    ///
    /// # Errors
    /// [`CatalogError::UnknownDeployment`].
    pub fn versions(&self, name: &DeploymentName) -> Result<Vec<VersionDescription>, Error> {
        let catalog = self.db.views.catalog();
        let deployment = catalog.existing(name)?;
        let mut versions = Vec::<VersionDescription>::new();
        let mut previous = None;
        for number in catalog.version_numbers(name) {
            let Some(version) = catalog.version(name, number) else { continue };
            let active = number == deployment.active_version;
            // The stored count of the active version lacks the records since its activation.
            let recent = if active { settled_by_version(&self.db.views, deployment) } else { 0 };
            versions.push(VersionDescription {
                version: number,
                digest: version.digest,
                active,
                created_ts: version.created_ts,
                note: version.note.clone(),
                records: version.records + recent,
                changed: previous.map(|previous| difference(previous, version)).unwrap_or_default(),
            });
            previous = Some(version);
        }
        versions.reverse();
        Ok(versions)
    }

    /// Returns the settings that differ between the versions `from` and `to` of a deployment.
    ///
    /// # Errors
    /// [`CatalogError::UnknownDeployment`]; [`CatalogError::DeploymentRejected`] if either version
    /// is no longer stored.
    pub fn compare_versions(
        &self,
        name: &DeploymentName,
        from: u32,
        to: u32,
    ) -> Result<Vec<SettingChange>, Error> {
        let catalog = self.db.views.catalog();
        catalog.existing(name)?;
        let version = |number| logmill_catalog::settings::version(&catalog, name, number);
        Ok(difference(version(from)?, version(to)?))
    }
}
