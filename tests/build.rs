//! Settings that make the tests faster. `tests/guarantees` uses this build script too.

use std::env;
use std::num::NonZero;

/// Many tests wait for a timeout or a lease, so more of them run at once than there are cores.
const EXTRA_THREADS: usize = 1;

fn main() {
    println!("cargo::rerun-if-env-changed=RUST_TEST_THREADS");
    if env::var_os("RUST_TEST_THREADS").is_none() {
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        // Cargo also sets these variables when it runs the tests.
        println!("cargo::rustc-env=RUST_TEST_THREADS={}", cores + EXTRA_THREADS);
    }
    // The tests start their program thousands of times. At a fixed address, it needs no relocation.
    if env::var("TARGET").is_ok_and(|target| target.ends_with("linux-gnu")) {
        println!("cargo::rustc-link-arg-bins=-no-pie");
    }
}
