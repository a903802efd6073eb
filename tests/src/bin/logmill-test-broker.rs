//! The program that the tests start and kill: Logmill's command line, always built together with
//! the tests.

use std::process::ExitCode;

fn main() -> ExitCode {
    logmill_tests::lifeline::hold();
    let hooks = logmill_cli::Hooks::default()
        .wrap_storage(logmill_tests::kill_at::wrap)
        .call_before(logmill_tests::lethal::strike);
    logmill_cli::run(std::env::args_os(), hooks)
}
