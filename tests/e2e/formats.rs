//! Data directories, buckets and backups of a format that the broker cannot read are rejected, and stay
//! unmodified. The tests in `golden/upgrade.rs` cover the earlier formats that it reads.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use logmill_log::{FORMAT_MIN, FORMAT_VERSION};
use logmill_tests::{Broker, DataDir, Setup, files};
use serde_json::Value;

use super::golden::unpack;
use crate::PROGRAM;

const OTHER_FORMATS: [u8; 2] = [FORMAT_MIN - 1, FORMAT_VERSION + 1];
/// The JSON files that have the format in their field `format`.
const NUMBERED_JSON: [&str; 3] = ["cluster.json", "shards.json", "logmill-backups.json"];

/// The bytes of each file, and `None` for each directory.
type Contents = BTreeMap<PathBuf, Option<Vec<u8>>>;

fn contents(dir: &Path) -> Contents {
    let mut found = Contents::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(contents(&path));
            found.insert(path, None);
        } else {
            let bytes = fs::read(&path).unwrap();
            found.insert(path, Some(bytes));
        }
    }
    found
}

/// A copy of a directory with another format number, and without lock files.
struct Renumbered {
    dir: DataDir,
    format: u8,
    contents: Contents,
}

impl Renumbered {
    fn new(original: &Path, format: u8) -> Self {
        let dir = DataDir::copy_of(original);
        for path in files(dir.path()) {
            let mut bytes = fs::read(&path).unwrap();
            if path.ends_with("lock") {
                fs::remove_file(path).unwrap();
            } else if NUMBERED_JSON.iter().any(|name| path.ends_with(name)) {
                let mut json: Value = serde_json::from_slice(&bytes).unwrap();
                assert_eq!(json["format"], FORMAT_VERSION);
                json["format"] = format.into();
                fs::write(path, json.to_string()).unwrap();
            } else if bytes.starts_with(b"LOGMILLJ") {
                for header in bytes.chunks_mut(2048).take(2) {
                    header[8] = format;
                    let crc = crc32c::crc32c(&header[..76]);
                    header[76..80].copy_from_slice(&crc.to_le_bytes());
                }
                fs::write(path, bytes).unwrap();
            }
        }
        let contents = contents(dir.path());
        Self { dir, format, contents }
    }

    fn path(&self) -> &str {
        self.dir.path().to_str().unwrap()
    }

    fn assert_rejected(&self, code: Option<i32>, stderr: &str) {
        let expected = format!(
            "has format {}, but this version of Logmill supports only formats {FORMAT_MIN} to {FORMAT_VERSION}; use",
            self.format
        );
        assert_eq!(code, Some(1), "{stderr}");
        assert!(stderr.contains(&expected), "{stderr}");
        assert!(contents(self.dir.path()) == self.contents, "modified before: {stderr}");
    }

    async fn assert_start_fails(&self, setup: Setup) {
        let exit = Broker::try_start(PROGRAM, setup).await.unwrap_err();
        self.assert_rejected(exit.status.code(), &exit.stderr);
    }

    async fn assert_commands_fail(&self) {
        for command in
            ["dev --data", "inspect verify", "inspect dump", "inspect repair --accept-loss"]
        {
            let args: Vec<&str> = command.split(' ').chain([self.path()]).collect();
            let result = PROGRAM.run(args.as_slice()).await;
            self.assert_rejected(result.code, &result.stderr);
        }
    }

    async fn assert_restore_fails(&self) {
        let bucket = DataDir::new();
        let mut setup = member(&DataDir::new(), &bucket);
        setup.flags.extend(["--restore-from", self.path()].map(str::to_owned));
        self.assert_start_fails(setup).await;
        assert!(contents(bucket.path()).is_empty());
    }
}

/// The setup of a cluster member.
fn member(data: &DataDir, bucket: &DataDir) -> Setup {
    let flags = vec!["--store".to_owned(), format!("file://{}", bucket.path().display())];
    Setup { flags, ..Setup::on(data) }
}

#[tokio::test]
async fn a_data_directory_of_another_format_is_rejected_unmodified() {
    let golden = unpack();
    for format in OTHER_FORMATS {
        let data = Renumbered::new(&golden.path().join("killed"), format);
        data.assert_start_fails(Setup::on(&data.dir)).await;
        data.assert_start_fails(member(&data.dir, &DataDir::new())).await;
        data.assert_restore_fails().await;
        data.assert_commands_fail().await;
    }
}

#[tokio::test]
async fn segments_of_another_format_are_not_taken_for_corruption() {
    let golden = unpack();
    let original = golden.path().join("killed");
    let mut data = Renumbered::new(&original, FORMAT_VERSION + 1);
    // Only the segments keep the other number.
    for path in files(&original.join("journal")) {
        fs::copy(&path, data.dir.path().join(path.strip_prefix(&original).unwrap())).unwrap();
    }
    data.contents = contents(data.dir.path());
    data.assert_commands_fail().await;
}

#[tokio::test]
async fn a_bucket_or_a_member_directory_of_another_format_is_rejected_unmodified() {
    let bucket = DataDir::new();
    let data = Broker::start_with(PROGRAM, member(&DataDir::new(), &bucket)).await.kill().await;
    for format in OTHER_FORMATS {
        let other_bucket = Renumbered::new(bucket.path(), format);
        other_bucket.assert_start_fails(member(&data, &other_bucket.dir)).await;

        let other_data = Renumbered::new(data.path(), format);
        other_data.assert_start_fails(member(&other_data.dir, &bucket)).await;
        other_data.assert_commands_fail().await;
    }
}

#[tokio::test]
async fn a_backup_of_another_format_is_rejected_unmodified() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    let original = DataDir::new();
    broker.run(&format!("backup {}", original.path().display())).await.ok();
    for format in OTHER_FORMATS {
        let repository = Renumbered::new(original.path(), format);
        let result = broker.run(&format!("backup {}", repository.path())).await;
        repository.assert_rejected(result.code, &result.stderr);
        let data = DataDir::new();
        let restore = ["restore", repository.path(), "--data", data.path().to_str().unwrap()];
        let result = PROGRAM.run(&restore).await;
        repository.assert_rejected(result.code, &result.stderr);
        repository.assert_restore_fails().await;

        let backup = Renumbered::new(DataDir::restored_from(original.path()).path(), format);
        backup.assert_start_fails(Setup::on(&backup.dir)).await;
        backup.assert_restore_fails().await;
    }
}

#[tokio::test]
async fn a_cluster_backup_of_another_format_is_rejected_unmodified() {
    let golden = unpack();
    for format in OTHER_FORMATS {
        let original = golden.path().join("spread-backup");
        let mut backup = Renumbered::new(&original, format);
        backup.assert_restore_fails().await;
        backup.assert_start_fails(member(&backup.dir, &DataDir::new())).await;
        backup.assert_commands_fail().await;

        // Only the shards keep the other number.
        fs::copy(original.join("shards.json"), backup.dir.path().join("shards.json")).unwrap();
        backup.contents = contents(backup.dir.path());
        backup.assert_restore_fails().await;
    }
}

#[tokio::test]
async fn a_cluster_backup_is_not_used_as_the_data_directory_of_a_member() {
    let backup = DataDir::copy_of(&unpack().path().join("spread-backup"));
    let before = contents(backup.path());
    let exit = Broker::try_start(PROGRAM, member(&backup, &DataDir::new())).await.unwrap_err();
    assert!(exit.stderr.contains("--restore-from"), "{}", exit.stderr);
    assert!(contents(backup.path()) == before);
}
