//! The completion scripts for shells.

use logmill_tests::{CommandResult, require};
use serde_json::Value;
use tokio::process::Command;

use crate::PROGRAM;

#[tokio::test]
async fn the_script_of_each_shell_has_nested_commands_and_flags() {
    for shell in ["bash", "elvish", "fish", "powershell", "zsh"] {
        let script = PROGRAM.run(&["completions", shell]).await.ok().stdout;
        assert!(script.contains("redrive") && script.contains("retention-time"), "{shell}");
        let json: Value = PROGRAM.run(&["completions", shell, "-o", "json"]).await.ok().json_line();
        assert_eq!(json["shell"], shell);
        assert_eq!(json["script"].as_str().unwrap().trim_end(), script.trim_end());
    }
}

#[tokio::test]
async fn an_unknown_shell_or_a_broker_is_a_usage_error() {
    PROGRAM.run(&["completions", "csh"]).await.rejected(2, "bash");
    let connected = PROGRAM.run(&["completions", "zsh", "--connect", "data"]).await;
    connected.rejected(2, "does not connect to a broker");
}

#[tokio::test]
async fn a_placeholder_does_not_split_the_fields_of_a_zsh_option() {
    let script = PROGRAM.run(&["completions", "zsh"]).await.ok().stdout;
    let line = script.lines().find(|line| line.starts_with("'--kafka-advertise=")).unwrap();
    let (_, fields) = line.rsplit_once(']').unwrap();
    assert_eq!(fields.matches(':').count(), 2, "{line}");
}

#[tokio::test]
#[ignore = "needs bash"]
async fn bash_completes_commands_and_flags() {
    let script = PROGRAM.run(&["completions", "bash"]).await.ok().stdout;
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("logmill.bash"), script).unwrap();
    for (before, typed, expected) in
        [("topic", "cr", "create"), ("topic create orders", "--retention-t", "--retention-time")]
    {
        let complete = format!(
            "source ./logmill.bash; COMP_WORDS=(logmill {before} {typed}); \
             COMP_CWORD=$((${{#COMP_WORDS[@]}} - 1)); \
             _logmill logmill {typed} ${{COMP_WORDS[COMP_CWORD - 1]}}; echo ${{COMPREPLY[*]}}"
        );
        let mut bash = Command::new(require("bash"));
        bash.current_dir(directory.path()).arg("-c").arg(complete);
        assert_eq!(CommandResult::run(&mut bash, b"").await.ok().stdout.trim_end(), expected);
    }
}
