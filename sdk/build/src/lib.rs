//! Builds module projects into components, and reads their project file `logmill.toml`.
//!
//! ```no_run
//! use std::path::Path;
//! use logmill_build::{Options, Project, build_module};
//!
//! let project = Project::load(Path::new("examples/github-triage"))?;
//! for module in &project.modules {
//!     let component = build_module(module, &Options::default())?;
//!     println!("{}: {} bytes", component.path.display(), component.bytes);
//! }
//! # Ok::<(), logmill_build::Error>(())
//! ```
//!
//! A Rust module is built with the installed `cargo`. If the standard library for
//! `wasm32-unknown-unknown` is missing, it is installed if allowed; see [`Options`]. A module with an
//! [`EntryPoint`] is built by the SDK of its language, which is installed into its package. This
//! crate never talks to a broker.
#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod cargo;
mod component;
mod digest;
mod entry_point;
mod error;
mod options;
mod own_crates;
mod package;
mod process;
mod quantity;
mod target_dir;
mod toolchain;

pub mod project;
pub mod values;

pub use component::{
    Built, build, build_all, build_module, install_dependencies, install_rust_target,
};
pub use entry_point::{EntryPoint, InvalidEntryPoint};
pub use error::Error;
pub use logmill_model::{DeploymentPatch, World};
pub use options::{NO_INSTALL_VARIABLE, Options, Progress};
pub use project::Project;
pub use quantity::{InvalidQuantity, format_size, parse_bytes, parse_ms};
pub use target_dir::cache_dir;
