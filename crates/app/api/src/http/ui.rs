//! The web UI, embedded in the binary: a few files without third-party code. The UI reads all its
//! data from the API, so this module holds no state. Files in an operator-supplied directory can
//! override the embedded ones.

use std::{
    collections::HashMap,
    fs::File as OnDisk,
    io::{self, Read as _},
    path::Path,
    sync::OnceLock,
};

use bytes::Bytes;
use tracing::{info, warn};

use sys::fnv1a;

use super::embedded::{EmbeddedFile, embed};

pub(super) const HTML_CONTENT_TYPE: &str = "text/html; charset=utf-8";
const CSS_CONTENT_TYPE: &str = "text/css; charset=utf-8";
const SCRIPT_CONTENT_TYPE: &str = "text/javascript; charset=utf-8";

/// Content security policy: the page may load scripts and styles from its own files and connect to
/// its own agent, nothing else.
pub(super) const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
    img-src 'self' data:; connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// Maximum size of a file that overrides an embedded one, in bytes.
const OVERRIDE_FILE_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// A static file of the web UI.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct StaticFile {
    /// The file's name below `/ui/`.
    pub name: &'static str,
    /// The file's media type.
    pub kind: &'static str,
    content: &'static EmbeddedFile,
}

impl StaticFile {
    fn text(&self) -> &'static str {
        self.content.decompressed_text()
    }
}

/// The web UI as it is served: the embedded files plus the operator's overrides.
#[derive(Debug)]
pub struct WebUi {
    /// The contents of the operator's files that override embedded ones, by file name.
    replacements: HashMap<&'static str, Bytes>,
    /// Hash of all files, computed when the UI is first requested.
    version: OnceLock<u64>,
}

impl WebUi {
    /// Loads the web UI. Files in `directory` replace embedded files of the same name. If a file
    /// cannot be read, the error is logged and the embedded file is served.
    pub fn load(directory: Option<&Path>) -> Self {
        Self {
            replacements: directory.map(load_override_files).unwrap_or_default(),
            version: OnceLock::new(),
        }
    }

    /// Returns the hash of all files of the web UI.
    fn content_hash(&self) -> u64 {
        let hash = || fnv1a(FILES.iter().flat_map(|file| self.file_content(file)));
        *self.version.get_or_init(hash)
    }

    /// Returns the content of a file: the operator's override if there is one, and otherwise the
    /// embedded text.
    pub(super) fn file_content(&self, file: &StaticFile) -> Bytes {
        let replacement = self.replacements.get(file.name).cloned();
        replacement.unwrap_or_else(|| Bytes::from_static(file.text().as_bytes()))
    }

    /// Returns the entity tag of a file. The tag is derived from all files of the web UI, so that a
    /// browser never mixes files of two agent versions. It changes only when one of those files
    /// changes.
    pub(super) fn etag(&self, file: &StaticFile) -> String {
        format!("\"{:016x}-{}\"", self.content_hash(), file.name)
    }
}

fn load_override_files(directory: &Path) -> HashMap<&'static str, Bytes> {
    let mut replacements = HashMap::new();
    for file in FILES {
        let path = directory.join(file.name);
        match read_override_file(&path) {
            Ok(bytes) => {
                info!(path = %path.display(), "this file overrides a built-in web UI file");
                replacements.insert(file.name, bytes);
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                let path = path.display();
                warn!(%path, %error, "cannot read a custom web UI file, serving \
                    the built-in one");
            }
        }
    }
    replacements
}

fn read_override_file(path: &Path) -> io::Result<Bytes> {
    let mut bytes = Vec::new();
    let mut file = OnDisk::open(path)?.take(OVERRIDE_FILE_BYTES_MAX + 1);
    if file.read_to_end(&mut bytes)? as u64 > OVERRIDE_FILE_BYTES_MAX {
        let text = format!("it has more than {OVERRIDE_FILE_BYTES_MAX} bytes");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, text));
    }
    Ok(bytes.into())
}

macro_rules! files {
    ($($name:literal $kind:ident),* $(,)?) => {
        /// The files of the page; the first is the HTML document.
        pub(super) static FILES: &[StaticFile] = &[$(StaticFile {
            name: $name,
            kind: $kind,
            content: {
                static CONTENT: EmbeddedFile = embed!($name);
                &CONTENT
            },
        }),*];
    };
}

files! {
    "index.html" HTML_CONTENT_TYPE,
    "style.css" CSS_CONTENT_TYPE,
    "first.js" SCRIPT_CONTENT_TYPE,
    "main.js" SCRIPT_CONTENT_TYPE,
    "address.js" SCRIPT_CONTENT_TYPE,
    "admissions.js" SCRIPT_CONTENT_TYPE,
    "breakdown.js" SCRIPT_CONTENT_TYPE,
    "calls.js" SCRIPT_CONTENT_TYPE,
    "causes.js" SCRIPT_CONTENT_TYPE,
    "changes.js" SCRIPT_CONTENT_TYPE,
    "charts.js" SCRIPT_CONTENT_TYPE,
    "commands.js" SCRIPT_CONTENT_TYPE,
    "dom.js" SCRIPT_CONTENT_TYPE,
    "explanation.js" SCRIPT_CONTENT_TYPE,
    "feed.js" SCRIPT_CONTENT_TYPE,
    "figures.js" SCRIPT_CONTENT_TYPE,
    "filter.js" SCRIPT_CONTENT_TYPE,
    "foldlist.js" SCRIPT_CONTENT_TYPE,
    "graph.js" SCRIPT_CONTENT_TYPE,
    "history.js" SCRIPT_CONTENT_TYPE,
    "hosts.js" SCRIPT_CONTENT_TYPE,
    "instances.js" SCRIPT_CONTENT_TYPE,
    "layout.js" SCRIPT_CONTENT_TYPE,
    "map.js" SCRIPT_CONTENT_TYPE,
    "overview.js" SCRIPT_CONTENT_TYPE,
    "routes.js" SCRIPT_CONTENT_TYPE,
    "services.js" SCRIPT_CONTENT_TYPE,
    "store.js" SCRIPT_CONTENT_TYPE,
    "token.js" SCRIPT_CONTENT_TYPE,
    "traffic.js" SCRIPT_CONTENT_TYPE,
}

/// Returns the web UI's HTML page.
pub(super) fn index_file() -> &'static StaticFile {
    &FILES[0]
}

/// Returns a file by its name.
pub(super) fn file_by_name(name: &str) -> Option<&'static StaticFile> {
    FILES.iter().find(|file| file.name == name)
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, fs, path::Path};

    use super::*;

    /// Size limit of the whole page, in bytes.
    const BYTES_MAX: usize = 260 * 1024;

    #[test]
    fn page_is_small_and_all_files_are_embedded() {
        let bytes: usize = FILES.iter().map(|file| file.text().len()).sum();
        assert!(bytes <= BYTES_MAX, "{bytes} bytes");
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../ui");
        let present: BTreeSet<_> = fs::read_dir(dir)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        let embedded = FILES.iter().map(|file| file.name.to_owned()).collect();
        assert_eq!(present, embedded);
    }

    #[test]
    fn page_has_no_external_requests_or_markup_injection() {
        for file in FILES {
            for foreign in [
                "http-equiv",
                "@import",
                "innerHTML",
                "outerHTML",
                "insertAdjacentHTML",
                "document.write",
                "eval(",
                "//cdn",
                "https://",
            ] {
                assert!(!file.text().contains(foreign), "{foreign} in {}", file.name);
            }
        }
        for attribute in ["src=\"", "href=\""] {
            for place in index_file().text().split(attribute).skip(1) {
                let inner = ["/ui/", "/api/v2/", "data:", "#"];
                assert!(
                    inner.iter().any(|start| place.starts_with(start)),
                    "{attribute}{}",
                    place.lines().next().unwrap_or_default()
                );
            }
        }
    }

    #[test]
    fn files_of_a_directory_replace_embedded_files() {
        let own = WebUi::load(None);
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(
            WebUi::load(Some(directory.path())).content_hash(),
            own.content_hash()
        );
        fs::write(directory.path().join("style.css"), "body { color: red }").unwrap();
        // Too large, so the embedded file is served.
        let large = OnDisk::create(directory.path().join("main.js")).unwrap();
        large.set_len(OVERRIDE_FILE_BYTES_MAX + 1).unwrap();
        let changed = WebUi::load(Some(directory.path()));
        assert_eq!(
            changed.file_content(file_by_name("style.css").unwrap()),
            "body { color: red }"
        );
        for name in ["main.js", "index.html"] {
            let file = file_by_name(name).unwrap();
            assert_eq!(changed.file_content(file), file.text());
            assert_ne!(changed.etag(file), own.etag(file));
        }
    }

    #[test]
    fn scripts_import_only_embedded_files() {
        let mut imports = 0;
        for script in FILES.iter().filter(|file| file.kind == SCRIPT_CONTENT_TYPE) {
            for place in script.text().split(" from \"").skip(1) {
                let path = place.split('"').next().unwrap();
                let imported = path.strip_prefix("./").and_then(file_by_name);
                assert!(imported.is_some(), "{path} in {}", script.name);
                imports += 1;
            }
        }
        assert!(imports > 0);
    }
}
