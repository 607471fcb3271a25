//! Comparison with the output of Go's own text/template for the same templates, data and functions.

mod support;

use gotemplate::Template;

#[test]
fn templates_match_the_output_of_go() {
    let mut count = 0;
    let mut wrong = Vec::new();
    for vectors in support::vectors() {
        let (data, functions) = (&vectors.data, &vectors.functions);
        for case in &vectors.cases {
            count += 1;
            let source = case["template"].as_str().unwrap();
            let result = match Template::parse("t", source, &functions.names()) {
                Ok(template) => template
                    .execute(data, functions)
                    .map_err(|error| format!("execute: {error}")),
                Err(error) => Err(format!("parse: {error}")),
            };
            // The file omits an empty output.
            let right = match (&result, case.get("error")) {
                (Ok(text), None) => {
                    text == case.get("output").map_or("", |text| text.as_str().unwrap())
                }
                (Err(error), Some(go)) => same_place(error, go.as_str().unwrap()),
                _ => false,
            };
            if !right {
                wrong.push(format!("{source}\n  want {case}\n  got {result:?}"));
            }
        }
    }
    assert_eq!(count, 100);
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Whether both errors have the same phase and, where Go reports them, the same line and column.
fn same_place(error: &str, go: &str) -> bool {
    let place = |text: &str| text.split(' ').take(3).collect::<Vec<_>>().join(" ");
    place(error) == place(go)
}
