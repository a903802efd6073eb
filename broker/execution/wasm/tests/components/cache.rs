//! Compiled code survives a restart, is compiled again if damaged, and is limited in size.

use std::collections::HashSet;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use crate::support::{consumer, limits, start};
use logmill_model::World;
use logmill_wasm::{Runtime, Settings};

fn runtime(dir: &Path, bytes_max: u64) -> Runtime {
    let cache = Some(dir.to_owned());
    Runtime::new(Settings { cache, cache_bytes_max: bytes_max, ..Settings::default() }).unwrap()
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let mut files: Vec<_> = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    files.sort();
    files
}

#[test]
fn code_is_compiled_once() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().join("code");
    let bytes = consumer("(i32.const 0)");
    assert_ne!(runtime(&dir, 1 << 30).compile(&bytes).unwrap().description().compile_ms, 0);
    let module = runtime(&dir, 1 << 30).compile(&bytes).unwrap();
    assert_eq!(module.description().compile_ms, 0);
    assert!(start(&module, World::Consumer, limits()).unwrap().handle().is_ok());
    assert_eq!(files(&dir).len(), 1);
    let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!(mode(&dir), 0o700);
    assert_eq!(mode(&files(&dir)[0]), 0o600);
}

#[test]
fn corrupt_code_is_recompiled() {
    let dir = tempfile::tempdir().unwrap();
    let bytes = consumer("(i32.const 0)");
    runtime(dir.path(), 1 << 30).compile(&bytes).unwrap();
    let file = files(dir.path()).remove(0);
    let whole = fs::read(&file).unwrap();
    let mut flipped = whole.clone();
    flipped[whole.len() / 2] ^= 1;
    for damaged in [&flipped[..], &whole[..whole.len() - 1], &whole[..20], b""] {
        fs::write(&file, damaged).unwrap();
        let module = runtime(dir.path(), 1 << 30).compile(&bytes).unwrap();
        assert_ne!(module.description().compile_ms, 0);
        assert_eq!(fs::read(&file).unwrap(), whole, "the cache file is rewritten");
    }
}

#[test]
fn the_least_recently_used_code_is_removed_first() {
    let dir = tempfile::tempdir().unwrap();
    let modules: Vec<_> = (0..4)
        .map(|n| consumer(&format!("(i32.store (i32.const 68) (i32.const {n})) (i32.const 0)")))
        .collect();
    runtime(dir.path(), 1 << 30).compile(&modules[0]).unwrap();
    let one = fs::metadata(&files(dir.path())[0]).unwrap().len();
    let bounded = runtime(dir.path(), one * 3 + one / 2);
    let cached = |n: usize| bounded.compile(&modules[n]).unwrap().description().compile_ms == 0;
    assert!(!cached(1) && !cached(2));
    assert!(cached(0), "used again, so the oldest is 1");
    assert!(!cached(3));
    assert_eq!(files(dir.path()).len(), 3);
    assert!(cached(0) && cached(2) && cached(3));
    assert!(!cached(1));
}

#[test]
fn unfinished_files_of_a_crash_are_removed() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("x.unfinished"), "half").unwrap();
    fs::write(dir.path().join("unrelated.txt"), "keep").unwrap();
    runtime(dir.path(), 1 << 30);
    assert_eq!(files(dir.path()), [dir.path().join("unrelated.txt")]);
}

#[test]
fn opening_the_cache_does_not_disturb_a_writer() {
    let dir = tempfile::tempdir().unwrap();
    let unfinished = dir.path().join("x.unfinished");
    let lock = fs::File::open(dir.path()).unwrap();
    lock.lock().unwrap();
    fs::write(&unfinished, "code").unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| runtime(dir.path(), 1 << 30));
        // This takes longer than opening a cache.
        Runtime::new(Settings::default()).unwrap().compile(&consumer("(i32.const 0)")).unwrap();
        let renamed = fs::rename(&unfinished, dir.path().join("x.code"));
        lock.unlock().unwrap();
        renamed.unwrap();
    });
}

#[test]
fn a_shared_cache_keeps_the_modules_of_others() {
    let dir = tempfile::tempdir().unwrap();
    runtime(dir.path(), 1 << 30).compile(&consumer("(i32.const 0)")).unwrap();
    for (is_cache_shared, kept) in [(true, 1), (false, 0)] {
        let cache = Some(dir.path().to_owned());
        let settings = Settings { cache, is_cache_shared, ..Settings::default() };
        Runtime::new(settings).unwrap().keep_only(&HashSet::new());
        assert_eq!(files(dir.path()).len(), kept);
    }
}

#[test]
fn a_directory_that_cannot_be_created_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("file");
    fs::write(&file, "").unwrap();
    let settings = Settings { cache: Some(file.join("code")), ..Settings::default() };
    let error = Runtime::new(settings).unwrap_err();
    assert!(error.to_string().contains("file/code"), "{error}");
}

#[test]
fn concurrent_requests_for_a_module_compile_it_once() {
    let dir = tempfile::tempdir().unwrap();
    let (runtime, bytes) = (runtime(dir.path(), 1 << 30), consumer("(i32.const 0)"));
    let start = std::sync::Barrier::new(4);
    let compile = || {
        start.wait();
        runtime.compile(&bytes).unwrap().description().clone()
    };
    let modules = std::thread::scope(|scope| {
        [(); 4].map(|()| scope.spawn(compile)).map(|thread| thread.join().unwrap())
    });
    assert_eq!(modules.iter().filter(|module| module.compile_ms > 0).count(), 1);
    assert!(runtime.is_cached(modules[0].digest));
}
