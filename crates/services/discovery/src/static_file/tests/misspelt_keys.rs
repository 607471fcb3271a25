//! Unknown keys that resemble known ones.

use super::*;

#[test]
fn misspelt_key_is_reported_at_each_level_and_fails_only_if_a_route_is_lost() {
    use problem::Severity::{Failed, Warning};
    for (key, written, severity) in [
        ("ServicePort", "Service_Port", Failed),
        ("ServicePort", "sevriceport", Failed),
        ("Ports", "Port", Failed),
        ("Type", "Tpye", Warning),
        ("IP", "I.P.", Warning),
        ("ProxyMode", "proxy-mode", Warning),
        ("Check", "Checks", Warning),
        ("Args", "Arg", Warning),
        ("Interval", "Intervall", Warning),
        ("ListenPort", "listen_port", Warning),
    ] {
        let text = FULL_ENTRY.replace(&format!("{key:?}"), &format!("{written:?}"));
        let [problem] = &content(&text).problems[..] else {
            panic!("{written}: {:?}", content(&text).problems);
        };
        let what = format!("static service \"db\" has the unknown key {written:?}");
        assert_eq!((&problem.what, problem.severity), (&what, severity));
        assert_eq!(
            problem.remedy,
            format!("rename it to {key:?} in static.json")
        );
    }
}

#[test]
fn misspelt_required_key_is_named_in_the_error() {
    for (key, written) in [("Service", "Servce"), ("Name", "Nmae"), ("Port", "Prot")] {
        let text = FULL_ENTRY.replace(&format!("{key:?}"), &format!("{written:?}"));
        let error = parse(&text, &config("static.json"), Timestamp::EPOCH).unwrap_err();
        let cause = format!("unknown key {written:?}; did you mean {key:?}?");
        assert_eq!(error.to_problem(Path::new("static.json")).cause, cause);
    }
}

#[test]
fn keys_of_the_user_and_of_go_sidecar_are_not_reported() {
    let text = json!([{
        "comment": 1, "//": 1, "_Check": {}, "#ListenPort": 1, "Note": 1,
        "service": {
            "NAME": "db", "Names": [], "ID": "", "Created": "", "Updated": "", "Status": 0,
            "Backups": 1, "Tags": [], "Owner": "", "_Weight": 1,
            "Ports": [{"port": 1, "ID": 1, "Host": "", "ServicePort_old": 2}],
        },
    }, {
        "Service": {"Name": "web"},
        "Check": {"ID": "", "Status": 0, "Count": 0, "MaxCount": 1, "Command": null, "LastError": null},
    }]);
    assert_eq!(content(&text.to_string()).problems, []);
    assert_eq!(content(FULL_ENTRY).problems, []);
}
