//! The files that a build takes from the checkout, as far as its Dockerfile shows. Does no I/O.

use super::yaml::resolve_in_project;

/// The inputs of one service's build. Paths are relative to the project directory.
#[derive(Debug)]
pub(super) struct BuildSpec {
    pub(super) service: String,
    pub(super) context: String,
    pub(super) dockerfile: String,
    /// The sources of `COPY` and `ADD`, each up to its first wildcard.
    pub(super) copied: Vec<String>,
}

impl BuildSpec {
    pub(super) fn new(service: &str, context: String, dockerfile: &str, text: &str) -> Self {
        let text = text.replace("\r\n", "\n").replace("\\\n", " ");
        let copied = text
            .lines()
            .flat_map(copy_instruction_sources)
            .filter_map(|source| path_before_wildcard(&context, source));
        Self {
            copied: copied.collect(),
            service: service.to_owned(),
            dockerfile: dockerfile.to_owned(),
            context,
        }
    }
}

/// Returns the part of a Dockerfile source pattern before its first component with a wildcard, as a
/// path relative to the project directory. Returns `None` if that part is empty, as for
/// `package*.json`, because the path would then be the whole build context.
pub(super) fn path_before_wildcard(context: &str, pattern: &str) -> Option<String> {
    let fixed = pattern
        .split('/')
        .take_while(|part| !part.contains(['*', '?', '$']));
    let fixed = Vec::from_iter(fixed).join("/");
    resolve_in_project(context, fixed.trim_start_matches('/'))
        .filter(|path| fixed == pattern || path != context)
}

/// Returns the source paths of a Dockerfile instruction that copies from the build context.
fn copy_instruction_sources(line: &str) -> Vec<&str> {
    let mut args = line
        .split([' ', '\t', '[', ']', '"', ','])
        .filter(|arg| !arg.is_empty());
    let instruction = args.next().unwrap_or_default().to_uppercase();
    if !["COPY", "ADD"].contains(&&*instruction) || line.contains("--from=") {
        return Vec::new();
    }
    args.next_back();
    args.filter(|arg| !arg.starts_with("--")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sources_are_those_of_the_context() {
        let text = "FROM box\nCOPY --chown=1 a ./b/ \\\r\n /c /to\ncopy [\"d\", \"/to\"]\nCOPY --from=build /e /to\nADD package*.json target/*.jar ./\nCOPY . .";
        let build = BuildSpec::new("web", "web".into(), "web/Dockerfile", text);
        assert_eq!(
            build.copied,
            ["web/a", "web/b", "web/c", "web/d", "web/target", "web"]
        );
    }
}
