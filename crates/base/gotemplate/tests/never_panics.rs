//! Parsing and execution of arbitrary sources: both terminate with a text or an error.

#![allow(
    clippy::unwrap_used,
    reason = "outside of test functions clippy does not see that this is a test"
)]

mod support;

use gotemplate::Template;
use proptest::prelude::*;

/// Keywords and punctuation of the language, so that random sources pass the lexer.
fn piece() -> impl Strategy<Value = &'static str> {
    let words = [
        "{{ }} ( ) | , := = . $ $x $y /* */ text é",
        ".Name .Ports .Services .web .Created .Format .Sub .Add .Round",
        "if else end range with define block template break continue nil true",
        r#"0 -1 9 1e3 0x1f 1.5 'a' "web" "%[2]*.[1]*d%-+#08.3q|%x" `raw`"#,
        "and or not len index slice print printf println html js urlquery call eq lt ge",
        "host tcp now getPorts portFor",
    ];
    let mut pieces = Vec::from_iter(words.iter().flat_map(|words| words.split(' ')));
    pieces.extend([
        "{{- ",
        " -}}",
        " ",
        "\n",
        "\"2006-01-02 __2 Jan .000 Z07:00\"",
    ]);
    pieces.extend([
        "{{end}}",
        "{{range .Ports}}",
        "{{if .Name}}",
        "{{$x := now}}",
    ]);
    pieces.extend(["{{template \"d\" .}}", "{{define \"d\"}}"]);
    prop::sample::select(pieces)
}

fn source() -> impl Strategy<Value = String> {
    let cases = support::vectors().map(|vectors| vectors.cases).concat();
    prop::sample::select(cases).prop_map(|case| case["template"].as_str().unwrap().to_owned())
}

/// Parses and executes `source` as both kinds of template.
fn run(source: &str) {
    thread_local!(static VECTORS: [support::Vectors; 2] = support::vectors());
    VECTORS.with(|vectors| {
        for vectors in vectors {
            if let Ok(template) = Template::parse("t", source, &vectors.functions.names()) {
                let _ = template.execute(&vectors.data, &vectors.functions);
            }
        }
    });
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    #[test]
    fn arbitrary_text_never_panics(source in "\\PC{0,200}") {
        run(&source);
    }

    #[test]
    fn arbitrary_action_never_panics(inside in "\\PC{0,60}") {
        run(&format!("{{{{{inside}}}}}"));
    }

    #[test]
    fn keyword_sequence_never_panics(
        pieces in prop::collection::vec(piece(), 0..40)
    ) {
        run(&pieces.concat());
        run(&format!("{{{{ {} }}}}", pieces.join(" ")));
    }

    #[test]
    fn arbitrary_call_never_panics(
        function in prop::sample::select(&["printf", "index", "slice", "eq", "lt", "print", "js"][..]),
        arguments in prop::collection::vec(
            prop::sample::select(&[
                "nil", "0", "-1", "9223372036854775807", "1.5", "\"é%\"", "true", ".", "$",
                ".Ports", ".Created", "(now.Sub now)", "now.Month", "\"%[3]*.*[1]d % #+09.99x\"",
            ][..]),
            0..6,
        )
    ) {
        run(&format!("{{{{ {function} {} }}}}", arguments.join(" ")));
    }

    #[test]
    fn mutated_template_never_panics(
        source in source(),
        edits in prop::collection::vec((any::<prop::sample::Index>(), 0_usize..6, piece()), 1..5),
    ) {
        let mut chars: Vec<char> = source.chars().collect();
        for (at, removed, piece) in edits {
            let start = at.index(chars.len() + 1);
            let end = (start + removed).min(chars.len());
            chars.splice(start..end, piece.chars());
        }
        run(&chars.iter().collect::<String>());
    }
}
