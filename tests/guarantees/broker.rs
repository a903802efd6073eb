//! The `logmill` program for the tests of this package.

fn main() -> std::process::ExitCode {
    logmill_tests::test_broker::main()
}
