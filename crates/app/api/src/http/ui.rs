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

use super::embedded::{Embedded, embed};

pub(super) const HTML: &str = "text/html; charset=utf-8";
const CSS: &str = "text/css; charset=utf-8";
const SCRIPT: &str = "text/javascript; charset=utf-8";

/// Content security policy: the page may load scripts and styles from its own files and connect to
/// its own agent, nothing else.
pub(super) const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
    img-src 'self' data:; connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// Largest replacement of an embedded file, in bytes.
const REPLACEMENT_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// A static file of the web UI.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct File {
    /// The file's name below `/ui/`.
    pub name: &'static str,
    /// The file's media type.
    pub kind: &'static str,
    content: &'static Embedded,
}

impl File {
    fn text(&self) -> &'static str {
        self.content.text()
    }
}

/// The web UI as it is served: the embedded files plus the operator's overrides.
#[derive(Debug)]
pub struct WebUi {
    /// Replacements of embedded files, by file name.
    replacements: HashMap<&'static str, Bytes>,
    /// Hash of all files, computed when the UI is first requested.
    version: OnceLock<u64>,
}

impl WebUi {
    /// Loads the page. Files in `directory` replace embedded files of the same name. If a file
    /// cannot be read, the error is logged and the embedded file is served.
    pub fn load(directory: Option<&Path>) -> Self {
        Self {
            replacements: directory.map(replacements).unwrap_or_default(),
            version: OnceLock::new(),
        }
    }

    /// Hash of all files.
    fn version(&self) -> u64 {
        let hash = || fnv1a(FILES.iter().flat_map(|file| self.text(file)));
        *self.version.get_or_init(hash)
    }

    /// Returns the content of a file.
    pub(super) fn text(&self, file: &File) -> Bytes {
        let replacement = self.replacements.get(file.name).cloned();
        replacement.unwrap_or_else(|| Bytes::from_static(file.text().as_bytes()))
    }

    /// Returns the entity tag of a file. It changes whenever any file of the page changes, and only
    /// then: a browser must not mix files of two agent versions.
    pub(super) fn tag(&self, file: &File) -> String {
        format!("\"{:016x}-{}\"", self.version(), file.name)
    }
}

fn replacements(directory: &Path) -> HashMap<&'static str, Bytes> {
    let mut replacements = HashMap::new();
    for file in FILES {
        let path = directory.join(file.name);
        match read(&path) {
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

fn read(path: &Path) -> io::Result<Bytes> {
    let mut bytes = Vec::new();
    let mut file = OnDisk::open(path)?.take(REPLACEMENT_BYTES_MAX + 1);
    if file.read_to_end(&mut bytes)? as u64 > REPLACEMENT_BYTES_MAX {
        let text = format!("it has more than {REPLACEMENT_BYTES_MAX} bytes");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, text));
    }
    Ok(bytes.into())
}

macro_rules! files {
    ($($name:literal $kind:ident),* $(,)?) => {
        /// The files of the page; the first is the HTML document.
        pub(super) static FILES: &[File] = &[$(File {
            name: $name,
            kind: $kind,
            content: {
                static CONTENT: Embedded = embed!($name);
                &CONTENT
            },
        }),*];
    };
}

files! {
    "index.html" HTML,
    "style.css" CSS,
    "first.js" SCRIPT,
    "main.js" SCRIPT,
    "address.js" SCRIPT,
    "admissions.js" SCRIPT,
    "breakdown.js" SCRIPT,
    "calls.js" SCRIPT,
    "causes.js" SCRIPT,
    "changes.js" SCRIPT,
    "charts.js" SCRIPT,
    "commands.js" SCRIPT,
    "dom.js" SCRIPT,
    "explanation.js" SCRIPT,
    "feed.js" SCRIPT,
    "figures.js" SCRIPT,
    "filter.js" SCRIPT,
    "foldlist.js" SCRIPT,
    "graph.js" SCRIPT,
    "history.js" SCRIPT,
    "hosts.js" SCRIPT,
    "instances.js" SCRIPT,
    "layout.js" SCRIPT,
    "map.js" SCRIPT,
    "overview.js" SCRIPT,
    "routes.js" SCRIPT,
    "services.js" SCRIPT,
    "store.js" SCRIPT,
    "token.js" SCRIPT,
    "traffic.js" SCRIPT,
}

/// Returns the HTML document.
pub(super) fn page() -> &'static File {
    &FILES[0]
}

/// Returns a file by its name.
pub(super) fn file(name: &str) -> Option<&'static File> {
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
            for place in page().text().split(attribute).skip(1) {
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
        assert_eq!(WebUi::load(Some(directory.path())).version(), own.version());
        fs::write(directory.path().join("style.css"), "body { color: red }").unwrap();
        // Too large, so the embedded file is served.
        let large = OnDisk::create(directory.path().join("main.js")).unwrap();
        large.set_len(REPLACEMENT_BYTES_MAX + 1).unwrap();
        let changed = WebUi::load(Some(directory.path()));
        assert_eq!(
            changed.text(file("style.css").unwrap()),
            "body { color: red }"
        );
        for name in ["main.js", "index.html"] {
            let file = file(name).unwrap();
            assert_eq!(changed.text(file), file.text());
            assert_ne!(changed.tag(file), own.tag(file));
        }
    }

    #[test]
    fn scripts_import_only_embedded_files() {
        let mut imports = 0;
        for script in FILES.iter().filter(|file| file.kind == SCRIPT) {
            for place in script.text().split(" from \"").skip(1) {
                let path = place.split('"').next().unwrap();
                let imported = path.strip_prefix("./").and_then(file);
                assert!(imported.is_some(), "{path} in {}", script.name);
                imports += 1;
            }
        }
        assert!(imports > 0);
    }
}
