//! Lists the files that `src/embedded.rs` embeds, and compresses the demo's input from 3 MB to about 100 KB.

#[path = "src/embedded/walk.rs"]
mod walk;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::{env, io};

use flate2::Compression;
use flate2::write::GzEncoder;

/// The root of the repository, from this package.
const ROOT: &str = "../..";

fn main() -> io::Result<()> {
    let out_dir = env::var_os("OUT_DIR").expect("Cargo sets OUT_DIR for build scripts");
    let out_dir = PathBuf::from(out_dir);
    for (name, dirs) in walk::GROUPS {
        let found = walk::walk(Path::new(ROOT), dirs)?;
        // Cargo watches a directory with everything below it, so one that gets caches would cause a rebuild after
        // each test run. There, a new file is noticed once another one changes, such as the one that imports it.
        for path in found.files.iter().chain(&found.source_dirs) {
            println!("cargo::rerun-if-changed={ROOT}/{path}");
        }
        fs::write(out_dir.join(format!("{name}.rs")), format!("embedded!{:?}", found.files))?;
    }

    let input = format!("{ROOT}/{}", walk::DEMO_INPUT);
    println!("cargo::rerun-if-changed={input}");
    let output = File::create(out_dir.join("demo-input.gz"))?;
    let mut encoder = GzEncoder::new(output, Compression::default());
    io::copy(&mut File::open(input)?, &mut encoder)?;
    encoder.finish()?;
    Ok(())
}
