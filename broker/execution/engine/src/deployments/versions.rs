//! Lists and compares versions.

use logmill_catalog::planner::difference;
use logmill_model::DeploymentName;
use logmill_wire::{SettingChange, VersionDescription};

#[cfg(doc)]
use crate::CatalogError;
use crate::Error;
use crate::deployments::Reports;
use crate::reconciler::transition::settled_by_version;

impl Reports {
    /// The versions of a deployment that are kept, newest first.
    ///
    /// # Errors
    /// [`CatalogError::UnknownDeployment`].
    pub fn versions(&self, name: &DeploymentName) -> Result<Vec<VersionDescription>, Error> {
        let catalog = self.db.views.catalog();
        let deployment = catalog.existing(name)?;
        let mut versions = Vec::<VersionDescription>::new();
        let mut before = None;
        for number in catalog.version_numbers(name) {
            let Some(version) = catalog.version(name, number) else { continue };
            let active = number == deployment.active_version;
            let now = if active { settled_by_version(&self.db, deployment) } else { 0 };
            versions.push(VersionDescription {
                version: number,
                digest: version.digest,
                active,
                created_ts: version.created_ts,
                note: version.note.clone(),
                records: version.records + now,
                changed: before.map(|before| difference(before, version)).unwrap_or_default(),
            });
            before = Some(version);
        }
        versions.reverse();
        Ok(versions)
    }

    /// The differences between the settings of two versions.
    ///
    /// # Errors
    /// [`CatalogError::UnknownDeployment`]; [`CatalogError::DeploymentRejected`] if a version is not kept.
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
