//! The checksums by which two hosts compare a mount that is too large for the hash in their
//! reports.

use std::{io, path::Path};

use aws_lc_rs::digest::{Context, SHA256};
use compose::{
    files::{
        Upload,
        content::{self, add_to_hash},
        relative_path,
        tree::{name_may_be_service_data, walk_files},
    },
    project::contents::resolve_symlinks,
};
use data_encoding::HEXLOWER;

use crate::messages::MountDigest;

/// Maximum number of files in a mount for which a digest is computed.
const DIGEST_FILES_MAX: usize = 200_000;
/// Maximum total size of the files whose contents are compared.
const DIGEST_CONTENT_BYTES_MAX: u64 = 1 << 30;

/// Checksums the files at `path`, except those from the checkout, which the deploy makes equal
/// anyway.
pub(super) fn compute_mount_digest(path: &Path, upload: &Upload) -> io::Result<MountDigest> {
    let root = resolve_symlinks(path);
    let project = resolve_symlinks(&upload.directory.root);
    let is_wanted = |file: &Path| {
        name_may_be_service_data(file)
            && !relative_path(&project, file).is_some_and(|name| upload.controls_path(&name))
    };
    let mut listing = Context::new(&SHA256);
    let mut contents = Context::new(&SHA256);
    let mut bytes = 0;
    for (number, file) in walk_files(&root, is_wanted).enumerate() {
        if number == DIGEST_FILES_MAX {
            return Err(io::Error::other(format!(
                "{} has more than {DIGEST_FILES_MAX} files",
                path.display()
            )));
        }
        let (file, metadata) = file?;
        if !metadata.is_file() && !metadata.is_symlink() {
            continue;
        }
        listing.update(
            file.strip_prefix(&root)
                .unwrap_or(&file)
                .as_os_str()
                .as_encoded_bytes(),
        );
        listing.update(format!("\0{}\0", metadata.len()).as_bytes());
        bytes += metadata.len();
        if bytes <= DIGEST_CONTENT_BYTES_MAX {
            add_to_hash(&mut contents, content::open(&file)?)?;
        }
    }
    let text = |hash: Context| HEXLOWER.encode(hash.finish().as_ref());
    Ok(MountDigest {
        listing: text(listing),
        contents: (bytes <= DIGEST_CONTENT_BYTES_MAX).then(|| text(contents)),
    })
}
