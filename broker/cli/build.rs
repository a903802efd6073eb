//! Compresses the demo's input for `src/embedded.rs`, from 3 MB to about 100 KB.

use std::fs::File;
use std::path::Path;
use std::{env, io};

use flate2::Compression;
use flate2::write::GzEncoder;

const INPUT: &str = "../../examples/data/github-webhooks.jsonl";

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed={INPUT}");
    let out_dir = env::var_os("OUT_DIR").expect("Cargo sets OUT_DIR for build scripts");
    let output = File::create(Path::new(&out_dir).join("demo-input.gz"))?;
    let mut encoder = GzEncoder::new(output, Compression::default());
    io::copy(&mut File::open(INPUT)?, &mut encoder)?;
    encoder.finish()?;
    Ok(())
}
