//! The progress of long operations.

use std::process::Stdio;

use logmill_tests::{Broker, within};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};

use crate::PROGRAM;

#[tokio::test]
async fn a_long_operation_reports_its_progress_to_a_pipe() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    let mut command = PROGRAM.command();
    command.env("LOGMILL_CONNECT", &broker.connection().path).env_remove("LOGMILL_NO_PROGRESS");
    command.args(["produce", "t", "--file", "-"]).stdin(Stdio::piped());
    let mut child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let mut input = child.stdin.take().unwrap();
    input.write_all(b"a\nb\n").await.unwrap();
    let mut notes = BufReader::new(child.stderr.take().unwrap()).lines();
    let note = within("a line of progress", notes.next_line()).await.unwrap().unwrap();
    assert!(note.contains(" records ("), "{note}");
    drop(input);
    assert!(within("the command exits", child.wait()).await.unwrap().success());
}
