//! Checks the native platform and the fallbacks against the same contract.

use std::os::unix::fs::MetadataExt as _;
use std::time::Instant;
use std::{fs, thread};

use rustix::process::{Resource, Rlimit, getpriority_process, getrlimit, setrlimit};

use super::*;

const PLATFORMS: [(&str, &dyn Platform); 2] = [("portable", &Portable), ("native", NATIVE)];

#[test]
fn the_boot_clock_advances_with_real_time() {
    for (name, platform) in PLATFORMS {
        let before = platform.since_boot();
        let started = Instant::now();
        while started.elapsed() < Duration::from_millis(2) {
            std::hint::spin_loop();
        }
        assert!(platform.since_boot() >= before + Duration::from_millis(1), "{name}");
    }
}

#[test]
fn facts_about_the_machine_are_plausible_or_unknown() {
    for (name, platform) in PLATFORMS {
        let boot = platform.boot_id();
        assert_eq!(platform.boot_id(), boot, "{name}");
        assert!(platform.memory_bytes() > 64 << 20, "{name}");
        let kills = platform.oom_kills();
        assert!(!kills.has_grown_since(&kills), "{name}");
        assert!(platform.cpu_ticks().is_none_or(|ticks| ticks.busy <= ticks.all), "{name}");
        assert_eq!(platform.file_system_type(Path::new("/no/such/path")), None, "{name}");
    }
}

#[test]
fn linux_does_not_use_the_fallbacks_by_default() {
    assert_eq!(current().boot_id().is_some(), cfg!(target_os = "linux"));
}

#[test]
fn preallocation_appends_zeros_and_never_shrinks_a_file() {
    for (name, platform) in PLATFORMS {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), "abc").unwrap();
        for end in [6, 6, 1] {
            platform.preallocate(file.as_file(), end).unwrap();
            assert_eq!(fs::read(file.path()).unwrap(), b"abc\0\0\0", "{name}: {end}");
        }
        let read_only = File::open(file.path()).unwrap();
        assert!(platform.preallocate(&read_only, 7).is_err(), "{name}");
    }
}

#[test]
fn lowering_the_priority_of_a_thread_does_not_affect_others() {
    for (name, platform) in PLATFORMS {
        let before = getpriority_process(None).unwrap();
        thread::spawn(move || platform.lower_thread_priority(1)).join().unwrap().unwrap();
        assert_eq!(getpriority_process(None).unwrap(), before, "{name}");
    }
}

#[test]
fn the_open_file_limit_is_raised_and_never_lowered() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    for (name, platform) in PLATFORMS {
        setrlimit(Resource::Nofile, Rlimit { current: Some(256), maximum }).unwrap();
        assert_eq!(platform.open_file_limit(), 256, "{name}");
        platform.raise_open_file_limit().unwrap();
        let raised = getrlimit(Resource::Nofile);
        assert!(raised.current.unwrap() >= maximum.unwrap_or(u64::MAX).min(10_240), "{name}");
        assert_eq!(raised.maximum, maximum, "{name}");
        // The fallback has the lower ceiling.
        Portable.raise_open_file_limit().unwrap();
        assert_eq!(getrlimit(Resource::Nofile), raised, "{name}");
    }
}

#[test]
fn the_executable_is_this_program() {
    let inode = std::env::current_exe().unwrap().metadata().unwrap().ino();
    for (name, platform) in PLATFORMS {
        assert_eq!(platform.executable().unwrap().metadata().unwrap().ino(), inode, "{name}");
    }
}

#[test]
fn sent_signals_are_distinguished_from_faults() {
    // SI_USER and SI_TKILL of Linux, and SI_USER of macOS.
    assert_eq!([0, -6, 0x10001].map(is_sent_signal), [true; 3]);
    // SEGV_MAPERR and SI_KERNEL.
    assert_eq!([1, 0x80].map(is_sent_signal), [false; 2]);
}
