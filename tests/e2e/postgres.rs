//! `examples/postgres`, whose own test kills each process.

use logmill_tests::{CommandResult, example, guest, require_python};
use tokio::process::Command;

use crate::PROGRAM;

#[tokio::test]
#[ignore = "needs python3 and PostgreSQL"]
async fn an_outbox_reaches_a_table_exactly_once() {
    let mut pytest = Command::new(require_python("logmill_client, psycopg"));
    pytest.args(["-B", "-m", "pytest", "-q", "-p", "no:cacheprovider"]).kill_on_drop(true);
    pytest.current_dir(example("postgres")).env("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1");
    pytest.env("LOGMILL", PROGRAM.path()).env("XDG_RUNTIME_DIR", "/dev/null");
    pytest.env("SCRIPTED_MODULE", guest("stream").await);
    CommandResult::run(&mut pytest, b"").await.ok();
}
