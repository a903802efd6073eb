//! Commands find the broker on this machine, or suggest what to do.

use std::net::UdpSocket;
use std::path::Path;
use std::process::Stdio;

use logmill_tests::{CommandResult, within};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};

use crate::PROGRAM;

/// A command of the user with this runtime directory.
fn logmill(runtime_dir: &Path, args: &[&str]) -> Command {
    let mut command = PROGRAM.command();
    command.env("XDG_RUNTIME_DIR", runtime_dir).current_dir(runtime_dir).args(args);
    command
}

async fn status(runtime_dir: &Path) -> CommandResult {
    CommandResult::run(&mut logmill(runtime_dir, &["status"]), b"").await
}

/// Starts a broker on an explicit port, like a user's own broker.
async fn serve(runtime_dir: &Path, data: &str) -> Child {
    let port = UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let args = ["serve", "--data", data, "--listen", &port.to_string()];
    let mut child =
        logmill(runtime_dir, &args).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let ready = within("the broker is ready", lines.next_line()).await.unwrap();
    assert!(ready.unwrap().starts_with("ready"));
    child
}

#[tokio::test]
async fn commands_find_the_users_broker() {
    let dir = tempfile::tempdir().unwrap();
    let user = dir.path();
    status(user).await.rejected(1, "no broker found: start one");
    let mut first = serve(user, "first").await;
    status(user).await.ok();
    let mut other_token = logmill(user, &["status"]);
    let conflict = CommandResult::run(other_token.env("LOGMILL_TOKEN", "other"), b"").await;
    conflict.rejected(1, "LOGMILL_TOKEN differs from the token in");
    let mut second = serve(user, "second").await;
    let several = status(user)
        .await
        .rejected(1, "you are running several brokers; select one with --connect");
    let named =
        several.stderr.split([' ', ',']).map(str::trim).filter(|word| word.ends_with(".json"));
    for file in named {
        CommandResult::run(&mut logmill(user, &["status", "--connect", file]), b"").await.ok();
    }
    // A data directory works as well.
    CommandResult::run(&mut logmill(user, &["status", "--connect", "second"]), b"").await.ok();
    let nowhere = ["status", "--connect", "second/journal"];
    let result = CommandResult::run(&mut logmill(user, &nowhere), b"").await;
    result.rejected(1, "this directory has no connection.json; specify a broker's data directory");
    first.kill().await.unwrap();
    status(user).await.ok();
    second.kill().await.unwrap();
    status(user).await.rejected(1, "is no longer running at 127.0.0.1:");
    let again = serve(user, "first").await;
    status(user).await.ok();
    drop(again);
}
