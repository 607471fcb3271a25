//! Hooks, tools in inactive profiles, and keys that a deploy does not honour.

use std::{collections::BTreeSet, fs, path::PathBuf};

use serde_json::Value;

use super::*;

/// Each event of `web` is a line in a log that all hosts share. The step has an image of its own.
fn write_release(
    lab: &Lab,
    checkout: &ProjectDirectory<'_>,
    version: &str,
    step: &str,
    settings: &str,
) {
    let script = |script: &str| format!("[/bin/busybox, sh, -ec, '{script}']");
    let note = |event: &str| format!("echo {event}-$$VERSION >>/events.log");
    let serve = script(&format!(
        "{}; [ $$VERSION != broken ]; exec /bin/busybox httpd -f",
        note("start")
    ));
    let migrate = script(&format!("{}; {step}; {}", note("begin"), note("end")));
    let [warm, leave] = ["warm", "leave"].map(|event| script(&note(event)));
    let log = clear_events(lab).display().to_string();
    let settings = format!(
        "command: {serve}, expose: ['80'], environment: [VERSION={version}], volumes: ['{log}:/events.log'], \
         pre_start: [{{image: '{IMAGE}', command: {migrate}}}], post_start: [{{command: {warm}}}], \
         pre_stop: [{{command: {leave}}}], {settings}"
    );
    write_web(checkout, &settings, "");
}

/// Returns the path of the log. An empty file could be a database, and would make the service stateful.
fn clear_events(lab: &Lab) -> PathBuf {
    let path = lab.dir().join("events.log");
    fs::write(&path, "\n").unwrap();
    path
}

/// Returns the events since the last call whose names begin with one of these words.
fn take_events(lab: &Lab, kinds: &[&str]) -> String {
    let events = fs::read_to_string(lab.dir().join("events.log")).unwrap();
    clear_events(lab);
    let is_wanted = |event: &&str| kinds.iter().any(|kind| event.starts_with(kind));
    Vec::from_iter(events.split_whitespace().filter(is_wanted)).join(" ")
}

#[test]
fn pre_start_runs_once_on_each_host_in_turn_and_its_failure_keeps_the_old_version() {
    on_hosts(|lab, checkout, hosts @ [_, _], daemons| {
        hosts.iter().for_each(ProjectDirectory::use_newest_compose);
        checkout.write("sidecar.yaml", "hosts: {one: [web], two: [web]}");
        let replicas = "deploy: {replicas: 2}";
        // The pause gives the other host's step time to overlap.
        write_release(lab, checkout, "1", "/bin/busybox sleep 1", replicas);
        checkout.run(UP);
        assert_eq!(
            take_events(lab, &["begin", "end"]),
            "begin-1 end-1 begin-1 end-1"
        );

        write_release(lab, checkout, "2", ":", replicas);
        checkout.run(UP);
        assert_eq!(
            take_events(lab, &["begin", "end", "start"]),
            ["begin-2 end-2 start-2 start-2"; 2].join(" ")
        );
        assert_says(&checkout.run(UP), &["shop is up to date"]);

        let containers = || daemons.each_ref().map(|daemon| daemon.containers(true));
        let before = containers();
        write_release(lab, checkout, "3", "echo no such column; exit 7", replicas);
        assert_says(
            &checkout.try_run(UP).unwrap_err(),
            &["step 1 of the pre_start of web", "no such column"],
        );
        assert_eq!(take_events(lab, &[""]), "begin-3");
        assert_eq!(containers(), before);
    });
}

#[test]
fn rollback_and_move_run_every_hook_but_the_old_pre_start() {
    on_hosts(|lab, checkout, hosts @ [_, _], _| {
        hosts.iter().for_each(ProjectDirectory::use_newest_compose);
        let stop_first = "deploy: {update_config: {order: stop-first}}";
        let hooks = ["begin", "warm-1", "leave"];
        write_release(lab, checkout, "1", ":", stop_first);
        checkout.run(UP);
        assert_eq!(take_events(lab, &hooks), "begin-1 warm-1");
        for (version, step) in [("broken", ":"), ("2", "false")] {
            write_release(lab, checkout, version, step, stop_first);
            checkout.try_run(UP).unwrap_err();
            assert_eq!(
                take_events(lab, &hooks),
                format!("leave-1 begin-{version} warm-1")
            );
            assert_eq!(in_web(checkout, "echo $VERSION"), "1");
        }

        write_release(lab, checkout, "1", ":", stop_first);
        checkout.write("sidecar.yaml", "hosts: {one: [], two: [web]}");
        checkout.run(UP);
        assert_eq!(take_events(lab, &hooks), "begin-1 warm-1 leave-1");
        checkout.run("sidecar down");
        assert_eq!(take_events(lab, &hooks), "leave-1");
        assert_eq!(
            hosts.each_ref().map(|host| host.run("docker ps -aq")),
            ["", ""]
        );
    });
}

#[test]
fn tool_that_a_host_has_built_follows_the_code_and_never_fails_a_deploy() {
    on_hosts(|_, checkout, [one], _| {
        one.use_stable_compose();
        let tool = "{build: ., profiles: [tools], command: [/bin/busybox, cat, /code]}";
        let web = format!("{{image: {IMAGE}, stop_signal: SIGKILL}}");
        checkout.write(
            "compose.yaml",
            &format!("services: {{web: {web}, report: {tool}, unused: {tool}}}"),
        );
        checkout.write("Dockerfile", &format!("FROM {IMAGE}\nCOPY code /code\n"));
        let report = || {
            one.run("cd ../sidecar-projects/shop; docker compose run --rm -T report </dev/null 2>/dev/null | tail -1")
        };
        let release = |code: &str, flags: &str| {
            checkout.write("code", code);
            checkout.run(&format!("{UP} {flags}"))
        };
        release("1", "");
        assert_eq!(report(), "1");
        release("2", "");
        assert_eq!(report(), "2");
        release("3", "--no-build");
        assert_eq!(report(), "2");
        checkout.write("Dockerfile", &format!("FROM {IMAGE}\nCOPY missing /code\n"));
        assert_says(
            &release("4", ""),
            &["cannot build report, so it keeps its previous image"],
        );
        assert_eq!(report(), "2");
        one.try_run("docker image inspect shop-unused").unwrap_err();
    });
}

#[test]
fn ignored_key_has_one_warning_for_all_hosts_and_services() {
    on_hosts(|_, checkout, [_, _], _| {
        checkout.write("sidecar.yaml", "hosts: {one: [web], two: [web]}");
        write_web(
            checkout,
            "x-note: {mode: 1}, deploy: {update_config: {delay: 5s}}",
            "",
        );
        let output = checkout.run(&format!("{UP} --dry-run"));
        let warnings = Vec::from_iter(output.lines().filter(|line| line.starts_with('!')));
        assert_eq!(warnings.len(), 1, "{output}");
        assert_says(
            warnings[0],
            &["sidecar ignores services.web.deploy.update_config.delay"],
        );
    });
}

/// Adds the paths of all keys below a part of Compose's schema.
fn collect_keys(root: &Value, schema: &Value, path: &str, keys: &mut BTreeSet<String>) {
    if let Some(reference) = schema["$ref"].as_str() {
        collect_keys(root, root.pointer(&reference[1..]).unwrap(), path, keys);
    }
    let alternatives = ["oneOf", "anyOf", "allOf"].map(|word| schema[word].as_array());
    for other in alternatives
        .into_iter()
        .flatten()
        .flatten()
        .chain(schema.get("items"))
    {
        collect_keys(root, other, path, keys);
    }
    for (key, below) in schema["properties"].as_object().into_iter().flatten() {
        keys.insert(format!("{path}.{key}"));
        collect_keys(root, below, &format!("{path}.{key}"), keys);
    }
    for below in schema["patternProperties"]
        .as_object()
        .into_iter()
        .flat_map(|all| all.values())
    {
        collect_keys(root, below, &format!("{path}.*"), keys);
    }
}

#[test]
fn every_key_of_the_newest_compose_is_classified() {
    // The program contains the text of its schema.
    let program = fs::read(blackbox::newest_compose()).unwrap();
    let program = String::from_utf8_lossy(&program);
    let id = program.find(r#""$id": "compose_spec.json""#).unwrap();
    let text = &program[program[..id].rfind('{').unwrap()..];
    let mut documents = serde_json::Deserializer::from_str(text).into_iter::<Value>();
    let schema = documents.next().unwrap().unwrap();
    let mut keys = BTreeSet::new();
    collect_keys(&schema, &schema, "", &mut keys);
    assert!(keys.contains(".services.*.pre_start.image"), "{keys:?}");

    let list = blackbox::project_root().join("crates/deploy/compose/src/project/keys.txt");
    for line in fs::read_to_string(list).unwrap().lines() {
        let (path, names) = line.split_once(' ').unwrap();
        for name in names.split(' ') {
            keys.remove(&format!("{}.{name}", path.trim_end_matches('.')));
        }
    }
    assert_eq!(keys, BTreeSet::new());
}
