//! Data of an earlier format is upgraded only on request, and a crash during the upgrade loses nothing.

use std::path::Path;

use logmill_log::{FORMAT_MIN, FORMAT_VERSION};
use logmill_tests::golden::{Store, UPGRADE_FLAG};
use logmill_tests::remains::{Stored, read_files};
use logmill_tests::{
    Broker, CountFrom, DataDir, KillAt, START_TIME_VARIABLE, Setup, Step, kill_at,
};

use super::features::read_manifest;
use super::{assert_listing, start, unpack_format, wait_until_lost};
use crate::PROGRAM;

/// Reads the files of a log, without the locks and the caches that any start creates.
fn log_files(dir: &Path) -> Stored {
    let mut files = read_files(dir);
    files.retain(|path, _| {
        ["journal/", "segments/", "shards/", "cluster.json"]
            .iter()
            .any(|start| path.starts_with(start))
    });
    files
}

/// Checks that a broker does not start without the flag, and changes nothing in `log`.
async fn assert_needs_the_flag(setup: Setup, log: &DataDir) {
    let before = log_files(log.path());
    let exit = Broker::try_start(PROGRAM, setup).await.unwrap_err();
    let expected = format!(
        "has format {FORMAT_MIN}, and this version of Logmill writes format {FORMAT_VERSION}"
    );
    assert!(
        exit.stderr.contains(&expected) && exit.stderr.contains(UPGRADE_FLAG),
        "{}",
        exit.stderr
    );
    assert!(log_files(log.path()) == before, "the log was changed");
}

#[tokio::test]
async fn an_earlier_format_needs_the_flag_once() {
    let golden = unpack_format(FORMAT_MIN);
    for store in [Store::Directory, Store::Bucket] {
        let path = golden.path().join(store.name());
        let log = DataDir::copy_of(&path);
        let with_flag = || {
            let mut setup = store.setup(&log);
            let time = read_manifest(&path).time.0.to_string();
            setup.variables.push((START_TIME_VARIABLE.to_owned(), time));
            setup
        };
        let without_flag = || {
            let mut setup = with_flag();
            setup.flags.retain(|flag| flag != UPGRADE_FLAG);
            setup
        };
        assert_needs_the_flag(without_flag(), &log).await;
        Broker::start_with(PROGRAM, with_flag()).await.kill().await;
        Broker::start_with(PROGRAM, without_flag()).await.running("counter").await;
    }
}

#[tokio::test]
async fn a_crash_at_some_steps_of_an_upgrade_loses_nothing() {
    crash_during_upgrade("killed", 7).await;
}

#[tokio::test]
#[ignore = "long"]
async fn long_running_a_crash_at_each_step_of_an_upgrade_loses_nothing() {
    for name in ["stopped", "killed"] {
        crash_during_upgrade(name, 1).await;
    }
}

/// Kills an upgrading broker at every `stride`th operation on its disk, until it becomes ready.
async fn crash_during_upgrade(name: &str, stride: usize) {
    let golden = unpack_format(FORMAT_MIN);
    let path = golden.path().join(name);
    let expected = std::fs::read_to_string(path.with_extension("txt")).unwrap();
    for nth in (1..1000).step_by(stride) {
        let data = DataDir::copy_of(&path);
        let kill_at =
            Some(KillAt { step: Step::AnyTorn, path: String::new(), nth, from: CountFrom::Start });
        let config = Some("journal_file_bytes = \"1MiB\"\n".to_owned());
        let setup = Setup { kill_at, config, ..Setup::on(&data) }.with_flags(UPGRADE_FLAG);
        let Err(exit) = Broker::try_start(PROGRAM, setup).await else {
            return assert!(nth > 1, "no step was interrupted");
        };
        assert!(exit.stderr.contains(kill_at::LAST_WORDS), "{}", exit.stderr);

        let broker = start(&data).await;
        wait_until_lost(&broker).await;
        assert_listing(&broker, &expected, &format!("after a crash at step {nth}")).await;
    }
    panic!("the broker never becomes ready");
}
