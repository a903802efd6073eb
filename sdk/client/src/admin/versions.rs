//! Versions and limits of deployments.

use logmill_model::{DeploymentName, LimitsChange, ModuleLimits};
use logmill_wire::{Deployed, SettingChange, VersionDescription, ops};

use crate::{Admin, Error};

impl Admin {
    /// Lists the versions of a deployment, newest first.
    ///
    /// # Errors
    /// [`Error::Rejected`]: unknown deployment.
    pub async fn versions(&self, name: DeploymentName) -> Result<Vec<VersionDescription>, Error> {
        self.call(ops::ModuleVersions { name }).await
    }

    /// Returns the settings that differ between two versions.
    ///
    /// # Errors
    /// [`Error::Rejected`]: unknown deployment; deployment refused if a version is not kept.
    pub async fn compare_versions(
        &self,
        name: DeploymentName,
        from: u32,
        to: u32,
    ) -> Result<Vec<SettingChange>, Error> {
        self.call(ops::ModuleDiff { name, from, to }).await
    }

    /// Activates an earlier version; None is the one before the active one.
    /// Removing a source that has module state or unprocessed records must be `confirmed`.
    ///
    /// # Errors
    /// [`Error::Rejected`]: unknown deployment; deployment refused if the version is not kept.
    pub async fn rollback(
        &self,
        name: DeploymentName,
        to: Option<u32>,
        confirmed: bool,
    ) -> Result<Deployed, Error> {
        self.call(ops::ModuleRollback { name, to, confirmed }).await
    }

    /// Changes the memory in bytes and the deadline in milliseconds of a deployment's instances;
    /// None keeps a limit. Returns all limits.
    ///
    /// # Errors
    /// [`Error::Rejected`]: unknown deployment, deployment refused.
    pub async fn set_limits(
        &self,
        name: DeploymentName,
        change: LimitsChange,
    ) -> Result<ModuleLimits, Error> {
        let LimitsChange { memory_bytes, deadline_ms, max_state_bytes } = change;
        self.call(ops::ModuleLimits { name, memory_bytes, deadline_ms, max_state_bytes }).await
    }
}
