//! Checks the rules for code and documents that a machine can check, and that generated files are current.
//!
//! Each test collects all violations before it fails.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod references;
mod tidy {
    pub(crate) mod commands;
    pub(crate) mod documents;
    pub(crate) mod includes;
    pub(crate) mod layers;
    pub(crate) mod layout;
    pub(crate) mod links;
    pub(crate) mod manifests;
    pub(crate) mod markdown;
    pub(crate) mod repository;
    pub(crate) mod rust;
    pub(crate) mod snippets;
    pub(crate) mod words;
}

use tidy::manifests::Metadata;
use tidy::repository::Repository;
use tidy::{
    commands, documents, includes, layers, layout, links, manifests, rust, snippets, words,
};

#[track_caller]
fn none(violations: Vec<String>) {
    assert!(violations.is_empty(), "{} violations:\n{}", violations.len(), violations.join("\n"));
}

#[test]
fn dependencies_point_one_way() {
    none(manifests::edges(&Metadata::read()));
}

#[test]
fn features_do_not_import_one_another() {
    let repository = Repository::read();
    for name in [
        "core/catalog",
        "storage/state",
        "execution/runtime",
        "execution/history",
        "execution/engine",
    ] {
        none(layers::cycles(&repository, &format!("broker/{name}/src/")));
    }
}

#[test]
fn the_catalog_performs_no_io() {
    none(Repository::read().each_rust_file(layers::io_in_catalog));
}

#[test]
fn nothing_below_the_service_names_pubsub_or_redis() {
    none(layers::names_of_gateways(&Repository::read()));
}

#[test]
fn no_identifier_below_the_protocols_names_sns_sqs_or_rsa() {
    none(Repository::read().each_rust_file(layers::aws_identifiers));
}

#[test]
fn the_methods_of_the_engine_are_in_one_file() {
    none(layers::engine_methods(&Repository::read()));
}

#[test]
fn only_the_reconciler_writes_the_catalog() {
    none(Repository::read().each_rust_file(layers::catalog_writes));
}

#[test]
fn the_binary_and_the_tests_resolve_the_same_features() {
    none(manifests::feature_differences());
}

#[test]
fn cargo_install_installs_one_binary() {
    assert_eq!(Metadata::read().binaries("logmill-cli"), ["logmill"]);
}

#[test]
fn every_file_begins_with_its_purpose() {
    none(Repository::read().each_rust_file(rust::header));
}

#[test]
fn only_the_command_line_prints_to_stdout() {
    none(Repository::read().each_rust_file(rust::prints));
}

#[test]
fn only_the_platform_crate_is_specific_to_linux() {
    none(Repository::read().each_rust_file(rust::linux_calls));
}

#[test]
fn every_recorded_metric_is_in_the_catalog() {
    none(Repository::read().each_rust_file(rust::unlisted_metrics));
}

#[test]
fn no_test_sleeps() {
    none(Repository::read().each_rust_file(rust::find_sleeps));
}

#[test]
fn no_test_is_skipped_silently() {
    none(Repository::read().each_rust_file(rust::silent_skips));
}

#[test]
fn every_test_file_is_compiled() {
    none(layout::undeclared_tests(&Repository::read(), &Metadata::read()));
}

#[test]
fn every_todo_has_an_issue() {
    none(words::unfinished(&Repository::read()));
}

#[test]
fn no_text_names_a_machine() {
    none(words::machines(&Repository::read()));
}

#[test]
fn the_root_has_only_the_allowed_files() {
    none(layout::root(&Repository::read()));
}

#[test]
fn every_guest_is_named_by_a_test() {
    none(layout::guests(&Repository::read()));
}

#[test]
fn the_readme_and_cargo_need_the_same_rust_version() {
    none(documents::rust_version(&Repository::read()));
}

#[test]
fn the_sdk_packages_have_the_version_of_the_workspace() {
    none(manifests::sdk_versions(&Repository::read()));
}

#[test]
fn every_path_in_the_documents_exists() {
    none(documents::paths(&Repository::read()));
}

#[test]
fn every_link_and_anchor_resolves() {
    none(links::broken(&Repository::read()));
}

#[test]
fn every_page_of_the_book_is_in_its_summary() {
    none(links::unlisted_pages(&Repository::read()));
}

#[test]
fn pages_for_users_name_no_source_files() {
    none(links::source_files(&Repository::read()));
}

#[test]
fn every_included_snippet_is_up_to_date() {
    none(includes::check(&Repository::read()));
}

#[test]
fn every_command_in_the_documents_parses() {
    none(snippets::commands(&Repository::read()));
}

#[test]
fn every_project_file_in_the_documents_parses() {
    none(snippets::project_files(&Repository::read()));
}

#[test]
fn every_page_with_console_blocks_has_a_test() {
    none(snippets::untested_pages(&Repository::read()));
}

#[test]
fn every_command_of_the_readme_is_run_by_a_test() {
    none(documents::commands(&Repository::read()));
}

#[test]
fn every_command_and_flag_in_a_message_exists() {
    none(commands::named(&Repository::read()));
}
