//! A module reads its source code from a section, and shares its compiled code with other versions.

use std::collections::HashSet;

use logmill_model::{FailureReason, World};
use logmill_wasm::{Runtime, Settings};

use crate::support::{component_with, importing_text, limits, start};

const SECTION: &str = "logmill:source";

/// A consumer that logs its source in each call.
fn interpreter() -> Vec<u8> {
    let import = r#"(import "logmill:module/host@1.0.0" "source" (func $read (param i32)))"#;
    let body = "(call $read (i32.const 64))
        (if (i32.eqz (i32.load8_u (i32.const 64))) (then unreachable))
        (call $log (i32.const 2) (i32.load (i32.const 68)) (i32.load (i32.const 72)))
        (i32.const 0)";
    let worlds = "include logmill:module/consumer-module@1.0.0;";
    component_with(worlds, &importing_text(import, "", body))
}

fn with_section(component: &[u8], name: &str, content: &str) -> Vec<u8> {
    let header = [0, 1 + name.len() + content.len(), name.len()].map(|byte| byte as u8);
    [component, &header, name.as_bytes(), content.as_bytes()].concat()
}

#[test]
fn versions_that_differ_in_their_source_are_compiled_once() {
    let dir = tempfile::tempdir().unwrap();
    let settings = Settings { cache: Some(dir.path().to_owned()), ..Settings::default() };
    let runtime = Runtime::new(settings).unwrap();
    let [first, second] = ["first", "second"].map(|source| {
        let module = runtime.compile(&with_section(&interpreter(), SECTION, source)).unwrap();
        let mut guest = start(&module, World::Consumer, limits()).unwrap();
        guest.handle().unwrap();
        assert_eq!(guest.log[0].1, source);
        assert_eq!(guest.handle().unwrap_err().reason, FailureReason::Trap, "it is read once");
        module.description().clone()
    });
    assert_ne!(first.digest, second.digest);
    assert_eq!((first.compile_ms > 0, second.compile_ms), (true, 0));

    runtime.keep_only(&HashSet::from([second.digest]));
    assert_eq!([first, second].map(|module| runtime.is_cached(module.digest)), [false, true]);
    runtime.keep_only(&HashSet::new());
    assert_eq!(dir.path().read_dir().unwrap().count(), 0);
}

#[test]
fn a_sweep_that_keeps_a_module_leaves_the_code_that_is_compiled_meanwhile() {
    let bytes = with_section(&interpreter(), SECTION, "first");
    let digest = crate::compiled(&bytes).description().digest;
    let dir = tempfile::tempdir().unwrap();
    let settings = Settings { cache: Some(dir.path().to_owned()), ..Settings::default() };
    let runtime = Runtime::new(settings).unwrap();
    std::thread::scope(|scope| {
        let compiling = scope.spawn(|| runtime.compile(&bytes).unwrap());
        while !compiling.is_finished() {
            runtime.keep_only(&HashSet::from([digest]));
            std::thread::yield_now();
        }
    });
    assert!(runtime.is_cached(digest));
}

#[test]
fn versions_share_their_loaded_code_until_the_last_is_dropped() {
    // Without a directory, only code in memory saves a compilation.
    let runtime = Runtime::new(Settings::default()).unwrap();
    let compile = |source| runtime.compile(&with_section(&interpreter(), SECTION, source)).unwrap();
    let modules = ["first", "second"].map(compile);
    assert_eq!(modules[1].description().compile_ms, 0);
    for (module, source) in modules.iter().zip(["first", "second"]) {
        let mut guest = start(module, World::Consumer, limits()).unwrap();
        guest.handle().unwrap();
        assert_eq!(guest.log[0].1, source);
    }

    drop(modules);
    assert_ne!(compile("third").description().compile_ms, 0);
}

#[test]
fn the_source_must_be_the_last_section() {
    let bytes = with_section(&with_section(&interpreter(), SECTION, "first"), "other", "");
    let error = Runtime::new(Settings::default()).unwrap().compile(&bytes).unwrap_err();
    assert!(error.to_string().contains("must be the last section"), "{error}");
}
