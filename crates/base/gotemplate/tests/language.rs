//! Tests of the language beyond the vectors: scopes, calls, definitions, rejected templates and the
//! limits.

#![allow(
    clippy::unwrap_used,
    reason = "outside of test functions clippy does not see that this is a test"
)]

mod support;

use gotemplate::{ExecError, ExecLimit, Functions, Map, ParseError, PlainStruct, Template, Value};

/// A template with its output or its error.
struct Rendered<'a>(&'a str, Result<String, String>);

/// Executes `source` with a small record.
fn render(source: &str) -> Rendered<'_> {
    let functions = Functions::new()
        .with_function("fail", &[], |_| Err("no luck".to_owned()))
        .with_function("nothing", &[], |_| Ok(Value::Nil));
    let untyped = Map {
        entries: [("a".to_owned(), Value::Int(1))].into(),
        missing: Value::Nil,
    };
    let data = Value::object(PlainStruct::new(
        "Data",
        [
            ("List", Value::list(["x".into(), "y".into()])),
            ("Empty", Value::list([])),
            ("Map", Value::Map(untyped.into())),
            ("Int", Value::Int(7)),
            ("Nil", Value::Nil),
        ],
    ));
    let result = match Template::parse("main", source, &functions.names()) {
        Ok(template) => template
            .execute(&data, &functions)
            .map_err(|error| error.to_string()),
        Err(error) => Err(error.to_string()),
    };
    Rendered(source, result)
}

impl Rendered<'_> {
    #[track_caller]
    fn gives(self, expected: &str) {
        assert_eq!(self.1.as_deref(), Ok(expected), "{}", self.0);
    }

    #[track_caller]
    fn fails(self, expected: &str) {
        let error = self.1.expect_err(self.0);
        assert!(error.contains(expected), "{}: {error}", self.0);
    }
}

#[test]
fn variables_are_scoped_to_their_control_structure() {
    render("{{ $x := 1 }}{{ if true }}{{ $x := 2 }}{{ $x }}{{ end }}{{ $x }}").gives("21");
    render("{{ $x := 1 }}{{ if true }}{{ $x = 2 }}{{ end }}{{ $x }}").gives("2");
    render("{{ if $x := .Int }}{{ $x }}{{ else }}{{ $x }}{{ end }}").gives("7");
    render("{{ if $x := 0 }}a{{ else if $y := 3 }}{{ $x }}{{ $y }}{{ end }}").gives("03");
    render("{{ range $i, $v := .List }}{{ $w := $v }}{{ $i }}{{ $w }}{{ end }}").gives("0x1y");
    render("{{ $i := 9 }}{{ $v := 9 }}{{ range $i, $v = .List }}{{ end }}{{ $i }}{{ $v }}")
        .gives("1y");
    render("{{ if true }}{{ $x := 2 }}{{ end }}{{ $x }}").fails("undefined variable");
    render("{{ $x = 1 }}").fails("undefined variable");
    render("{{ $x := 1 }}{{ define \"d\" }}{{ $x }}{{ end }}").fails("undefined variable");
}

#[test]
fn first_true_condition_is_executed() {
    render("{{ if .Nil }}a{{ else if .Empty }}b{{ else if .Int }}c{{ else }}d{{ end }}").gives("c");
    render("{{ with .Nil }}a{{ else with .Int }}{{ . }}{{ else }}d{{ end }}").gives("7");
    render("{{ with .Nil }}a{{ else }}{{ .Int }}{{ end }}").gives("7");
    render("{{ if .Nil }}{{ else }}{{ else }}{{ end }}").fails("expected end; found {{else}}");
    render("{{ if .Nil }}{{ else with .Int }}{{ end }}").fails("unexpected");
    render("{{ if .Int }}").fails("unexpected EOF");
    render("{{ else }}").fails("unexpected {{else}}");
}

#[test]
fn and_and_or_short_circuit() {
    render("{{ and .Nil fail }}|{{ or .Int fail }}|{{ or 0 .Nil \"x\" }}").gives("<no value>|7|x");
    render("{{ 1 | and 2 }}{{ 1 | and 0 }}{{ 1 | or 0 }}").gives("101");
    render("{{ and .Int fail }}").fails("error calling fail: no luck");
    render("{{ and }}").fails("want at least 1 got 0");
}

#[test]
fn nil_prints_no_value_and_has_no_fields() {
    render("{{ .Nil }} {{ .Nil.x.y }} {{ .Map.b }} {{ .Map.b.c }} {{ nothing }}")
        .gives("<no value> <no value> <no value> <no value> <no value>");
    render("{{ .Map.a }}{{ index .Map \"b\" }}{{ print nil .Nil }}")
        .gives("1<no value><nil> <nil>");
    render("{{ range .Nil }}x{{ else }}none{{ end }}").gives("none");
    render("{{ template \"d\" }}{{ define \"d\" }}{{ . }}{{ end }}").gives("<no value>");
    render("{{ eq .Nil nil }}").gives("true");
}

#[test]
fn definitions_are_allowed_anywhere_at_the_top_level() {
    render("{{ template \"d\" 1 }}{{ define \"d\" }}{{ . }}{{ $ }}{{ end }}").gives("11");
    render("{{ define `d` }}a{{ end }}{{ define \"d\" }} \n{{ end }}{{ template \"d\" }}")
        .gives("a");
    render("{{ define \"main\" }}x{{ end }}  ").gives("x");
    render("{{ block \"b\" 3 }}{{ . }}{{ $ }}{{ end }}{{ template \"b\" 4 }}").gives("3344");
    render("{{ define \"d\" }}a{{ end }}{{ define \"d\" }}b{{ end }}").fails("multiple definition");
    render("{{ if true }}{{ define \"d\" }}{{ end }}{{ end }}")
        .fails("unexpected \"define\" in command");
    render("{{ range .List }}{{ block \"b\" . }}{{ break }}{{ end }}{{ end }}")
        .fails("{{break}} outside");
    render("{{ define d }}{{ end }}").fails("unexpected \"d\" in define clause");
}

#[test]
fn only_functions_and_methods_take_arguments() {
    render("{{ .Int 1 }}").fails("Int has arguments but cannot be invoked as function");
    render("{{ 1 | .Int }}").fails("Int has arguments but cannot be invoked as function");
    render("{{ .Map.a 1 }}").fails("has arguments");
    render("{{ \"x\" 1 }}").fails("can't give argument to non-function \"x\"");
    render("{{ (len .List) 1 }}").fails("can't give argument to non-function");
    render("{{ $x := 1 }}{{ 2 | $x }}").fails("can't give argument to non-function $x");
    render("{{ 1 | 2 }}").fails("non executable command in pipeline stage 2");
    render("{{ call .Int }}").fails("error calling call: non-function of type int");
    render("{{ printf 1 }}").fails("expected string; found 1");
    render("{{ .Int | printf }}").fails("wrong type for value; expected string; got int");
}

#[test]
fn range_iterates_over_lists_maps_and_integers() {
    render("{{ range $k, $v := .Map }}{{ $k }}{{ $v }}{{ end }}").gives("a1");
    render("{{ range $i := 3 }}{{ $i }}{{ end }}{{ range 0 }}x{{ else }}none{{ end }}")
        .gives("012none");
    render("{{ range .List }}{{ range 5 }}{{ if . }}{{ break }}{{ end }}{{ . }}{{ end }}{{ . }}{{ end }}").gives("0x0y");
    render("{{ range .List }}{{ with . }}{{ continue }}{{ end }}x{{ end }}").gives("");
    render("{{ range .Empty }}{{ else }}{{ .Int }}{{ end }}").gives("7");
    render("{{ range \"abc\" }}{{ end }}").fails("range can't iterate over");
    render("{{ range $i, $v := 3 }}{{ end }}").fails("more than one variable");
    render("{{ range $i, $v, $w := .List }}{{ end }}").fails("too many declarations in range");
    render("{{ range $i, 3 }}{{ end }}").fails("range can only initialize variables");
    render("{{ $a, $b := .List }}").fails("too many declarations in command");
    render("{{ break }}").fails("{{break}} outside {{range}}");
    render("{{ range .List }}{{ else }}{{ continue }}{{ end }}")
        .fails("{{continue}} outside {{range}}");
}

#[test]
fn errors_contain_the_position() {
    render("a\nb\n{{ if }}").fails("template: main:3: missing value for if");
    render("a\n  {{ .Nope }}").fails(
        "template: main:2:5: executing \"main\" at <.Nope>: can't evaluate field Nope in type Data",
    );
    render("{{ define \"d\" }}\n{{ .x }}{{ end }}{{ template \"d\" 1 }}")
        .fails("main:2:3: executing \"d\" at <.x>");
    render("{{ nil.x }}").fails("unexpected . after term");
    render("{{ true.x }}").fails("unexpected . after term");
    render("{{ \"\\z\" }}").fails("invalid string literal");
    render("{{ () }}").fails("missing value for parenthesized pipeline");
    render("{{ .x! }}").fails("bad character '!'");
    render("{{ 1, 2 }}").fails("unexpected \",\" in operand");
}

#[test]
fn custom_functions_override_built_in_ones() {
    let functions = Functions::new().with_function("len", &[], |_| Ok("mine".into()));
    let template = Template::parse("t", "{{ len }}", &functions.names()).unwrap();
    assert_eq!(template.execute(&Value::Nil, &functions).unwrap(), "mine");

    let template = Template::parse("t", "{{ f }}", &["f"]).unwrap();
    let error = template.execute(&Value::Nil, &Functions::new());
    let error = error.unwrap_err().to_string();
    assert!(error.contains("\"f\" is not a defined function"), "{error}");
}

/// Returns the limit that ends the execution, and where.
fn limit(source: &str) -> (ExecLimit, String) {
    let template = Template::parse("t", source, &[]).unwrap();
    match template.execute(&Value::Nil, &Functions::new()) {
        Err(ExecError::Limit { limit, location }) => (limit, location),
        other => panic!("{source}: {:?}", other.map(|text| text.len())),
    }
}

#[test]
fn execution_is_bounded() {
    for body in [
        r#"{{ template "d" }}"#,
        r#"{{ range 9 }}{{ template "d" }}{{ end }}"#,
    ] {
        let recursion = [
            r#"{{ define "d" }}"#,
            body,
            r#"{{ end }}{{ template "d" }}"#,
        ];
        assert_eq!(limit(&recursion.concat()).0, ExecLimit::Depth);
    }
    let printing = r#"{{ range 99999 }}{{ printf "%9999d" 1 }}{{ end }}"#;
    let doubling = r#"{{ $x := "xx" }}{{ range 99 }}{{ $x = print $x $x }}{{ end }}"#;
    assert_eq!(
        [limit(printing).0, limit(doubling).0],
        [ExecLimit::Output; 2]
    );
    // Text counts as steps: each comparison takes 125,000, so an empty loop finds few of them left.
    let comparing =
        r#"{{ $x := printf "%999999d" 1 }}{{ range 79 }}{{ if eq $x $x }}{{ end }}{{ end }}"#;
    assert_eq!(limit(&comparing.replace("79", "80")).0, ExecLimit::Steps);
    let (limit, location) =
        limit(&[comparing, "{{ range 9223372036854775807 }}{{ end }}"].concat());
    assert_eq!(limit, ExecLimit::Steps);
    assert!(location.ends_with("<9223372036854775807>"), "{location}");
}

#[test]
fn source_is_bounded() {
    let nested = |count| "{{ if true }}".repeat(count) + "x" + &"{{ end }}".repeat(count);
    render(&nested(99)).gives("x");
    render(&nested(101)).fails("nesting exceeds 100 levels");
    let calls = |count| {
        format!(
            "{{{{ {}1{} }}}}",
            "(print ".repeat(count),
            ")".repeat(count)
        )
    };
    render(&calls(100)).gives("1");
    render(&calls(101)).fails("nesting exceeds 100 levels");
    let branches = "{{ else if false }}".repeat(10_000);
    render(&["{{ if false }}", &branches, "{{ else }}x{{ end }}"].concat()).gives("x");
    render(&"{{ $x := 1 }}".repeat(1_001)).fails("more than 1000 variables in scope");
    let large = " ".repeat(gotemplate::SOURCE_BYTES_MAX + 1);
    let error = Template::parse("t", &large, &[]).unwrap_err();
    assert!(matches!(error, ParseError::TooLarge { .. }), "{error}");
}

#[test]
fn large_haproxy_file_is_within_the_limits() {
    let instance = |index: usize| {
        let fields = [
            ("Hostname", format!("node-{index}").into()),
            ("ID", "a1b2c3d4e5f6".into()),
        ];
        Value::object(PlainStruct::new("Service", fields))
    };
    let instances = Value::list((0..20).map(instance));
    let services = (0..2_000).map(|name| (format!("service-{name}"), instances.clone()));
    let services = Value::map(services, Value::list([]));
    let source = "{{ range $n, $l := . }}backend {{ $n }}\n{{ range $s := $l }}\tserver \
                  {{ $s.Hostname }}-{{ $s.ID }} {{ printf \"%s:%d\" $s.Hostname 80 }} cookie \
                  {{ $s.Hostname }}\n{{ end }}{{ end }}";
    let template = Template::parse("haproxy.cfg", source, &[]).unwrap();
    let text = template.execute(&services, &Functions::new()).unwrap();
    assert_eq!(text.lines().count(), 2_000 * 21);
}

#[test]
fn templates_can_be_executed_repeatedly_and_concurrently() {
    let [_, vectors] = support::vectors();
    let source = vectors.cases[0]["template"].as_str().unwrap();
    let template = Template::parse("t", source, &vectors.functions.names()).unwrap();
    let execute = || {
        let [_, vectors] = support::vectors();
        template.execute(&vectors.data, &vectors.functions).unwrap()
    };
    let first = execute();
    std::thread::scope(|scope| {
        for thread in [(); 4].map(|()| scope.spawn(execute)) {
            assert_eq!(thread.join().unwrap(), first);
        }
    });
}
