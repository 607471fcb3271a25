//! Compresses the static files that the API serves, to a quarter of their size in the binary. See
//! `http::embedded`.

use std::{
    env, fs,
    io::{self, Write as _},
    path::{Path, PathBuf},
};

use flate2::{Compression, write::DeflateEncoder};

const PAGE: &str = "../../../ui";
const DESCRIPTION: &str = "src/http/v2/openapi.json";

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed={PAGE}");
    println!("cargo::rerun-if-changed={DESCRIPTION}");
    let directory = PathBuf::from(env::var_os("OUT_DIR").expect("Cargo sets OUT_DIR"));
    for entry in fs::read_dir(PAGE)? {
        let path = entry?.path();
        // Skip the dangling symlinks that editors leave behind.
        if path.is_file() {
            compress(&path, &directory)?;
        }
    }
    compress(Path::new(DESCRIPTION), &directory)
}

fn compress(path: &Path, directory: &Path) -> io::Result<()> {
    let mut encoder = DeflateEncoder::new(Vec::new(), Compression::best());
    encoder.write_all(&fs::read(path)?)?;
    let name = path.file_name().expect("a file has a name");
    fs::write(directory.join(name), encoder.finish()?)
}
