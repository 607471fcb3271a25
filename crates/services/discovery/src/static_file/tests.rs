mod misspelt_keys;

use std::path::Path;
use std::time::Duration;

use catalog::LocalHost;
use expect_test::expect;
use net::resolver::Resolver;
use serde_json::{Value, json};
use tokio::{sync::mpsc, task::JoinHandle, time::timeout};

use super::*;
use sys::files::file_watcher::POLL_INTERVAL;

fn config(path: impl Into<PathBuf>) -> StaticConfig {
    let advertise_ip = "10.77.0.1".parse().unwrap();
    StaticConfig {
        path: path.into(),
        hostname: "web-01".into(),
        advertise_ip,
    }
}

fn dns_names(host: LocalHost) -> DnsNames {
    DnsNames::new(Resolver::default(), &config(""), watch::Sender::new(host))
}

fn parsed(value: &Value) -> Vec<Instance> {
    content(&value.to_string()).instances
}

fn content(text: &str) -> StaticServices {
    parse(text, &config("static.json"), Timestamp::EPOCH).unwrap()
}

fn ids(value: &Value) -> Vec<String> {
    let instances = parsed(value).into_iter();
    instances.map(|instance| instance.record.id).collect()
}

/// The error for this content, without the name of the file.
fn error(content: &str) -> String {
    let error = parse(content, &config("/etc/static.json"), Timestamp::EPOCH).unwrap_err();
    let error = error.to_string();
    let place = error.strip_prefix(r#"static file "/etc/static.json", "#);
    place.expect(&error).to_owned()
}

/// The errors for these contents, one on each line.
fn errors(contents: &[&str]) -> String {
    let lines = contents.iter().map(|content| error(content) + "\n");
    lines.collect()
}

fn described(instances: &[Instance]) -> String {
    let mut lines = String::new();
    for Instance {
        record: service,
        check,
        ..
    } in instances
    {
        let (id, host, name) = (&service.id, &service.hostname, &service.name);
        let (image, mode) = (&service.image, &service.proxy_mode);
        let (kind, args) = (&check.kind, &check.args);
        lines += &format!("{id} {host} {name} {image:?} {mode} {kind:?} {args:?}");
        for port in service.port_list() {
            let (ip, kind, service_port) = (&port.ip, &port.kind, port.service_port);
            lines += &format!(" {ip}:{}/{kind}<-{service_port}", port.port);
        }
        lines.push('\n');
    }
    lines
}

#[test]
fn reads_the_files_of_the_recorded_cluster() {
    let files: serde_json::Map<String, Value> =
        serde_json::from_str(include_str!("../../tests/vectors/http/inputs-static.json")).unwrap();
    let text: String = files
        .values()
        .map(|file| described(&parsed(file)))
        .collect();
    expect![[r#"
        ec0ef508fa7f web-01 frontend "example/frontend:1.2.3" http Some("HttpGet") Some("http://127.0.0.1:9000/h/0") 10.77.0.1:32001/tcp<-8080
        bc62ea013d52 web-01 postgres_main "example/postgres_main:1.2.3" tcp Some("HttpGet") Some("http://127.0.0.1:9000/h/0") 10.77.0.1:32002/tcp<-5432
        928ce564d5a6 web-01 dns "example/dns:1.2.3" tcp Some("HttpGet") Some("http://127.0.0.1:9000/h/0") 10.77.0.1:32053/tcp<-53 10.77.0.1:32053/udp<-53
        654cf7b64a06 web-01 internal-only "example/internal-only:1.2.3" http Some("HttpGet") Some("http://127.0.0.1:9000/h/0") 10.77.0.1:32004/tcp<-0
        6e080181d942 web-01 frontend "example/frontend:1.2.3" http Some("HttpGet") Some("http://127.0.0.1:9000/h/0") 10.77.0.1:31001/tcp<-8080
        4fa017053581 web-01 two-ports "example/two-ports:1.2.3" http Some("HttpGet") Some("http://127.0.0.1:9000/h/0") 10.77.0.1:31002/tcp<-9001 10.77.0.1:31003/tcp<-9002
        0d96c712c807 web-01 chat "example/chat:1.2.3" ws Some("HttpGet") Some("http://127.0.0.1:9000/h/0") 10.77.0.1:31004/tcp<-8090
        619641c1f821 web-01 sick "example/sick:1.2.3" http Some("HttpGet") Some("http://127.0.0.1:9000/h/7") 10.77.0.1:31005/tcp<-8091
        b64a0694bd29 partner.example third-party "static" tcp Some("AlwaysSuccessful") None 10.99.0.7:443/tcp<-8443
        6d32cdd00c13 web-01 frontend "example/frontend:1.2.4" http Some("HttpGet") Some("http://127.0.0.1:9000/h/0") 10.77.0.1:30001/tcp<-8080
        ca7e6be70c82 web-01 reports "example/reports:1.2.3" http Some("HttpGet") Some("http://127.0.0.1:9000/h/0") 10.77.0.1:30002/tcp<-8092
    "#]].assert_eq(&text);
}

#[test]
fn missing_fields_get_defaults() {
    let instances = parsed(&json!([
        {"Service": {"Name": "a", "ID": "x", "Status": 4, "Updated": "never", "Created": 7}},
        {"service": {"NAME": "b", "ports": [{"port": 1}], "hostName": "", "Future": {"x": []}},
         "check": null, "LISTENPORT": 10005},
        {"Service": {"Name": "c", "Ports": [], "ProxyMode": null, "Image": null}},
        {"Service": {"Name": "d", "Ports": [{"type": "UDP", "Port": 1, "IP": "::1"}]},
         "Check": {"Type": "External", "Args": "/bin/true"}},
    ]));
    expect![[r#"
        01e803a4424f web-01 a "" http None None
        2fb0ec1eb9b9 web-01 b "" http None None 10.77.0.1:1/tcp<-0
        26fed563367e web-01 c "" http None None
        92b0a5550450 web-01 d "" http Some("External") Some("/bin/true") ::1:1/udp<-0
    "#]]
    .assert_eq(&described(&instances));
    assert_eq!(instances[0].record.ports, None);
    assert_eq!(instances[2].record.ports, Some(vec![]));
    for Instance {
        record: service, ..
    } in instances
    {
        assert_eq!(service.updated, Timestamp::EPOCH);
        assert_eq!(service.status, catalog::Status::Unknown);
    }
}

#[test]
fn unroutable_entries_are_kept_like_in_go() {
    let instances = parsed(&json!([{"Service": {"Name": "a", "ProxyMode": "quic",
                             "Ports": [{"Port": 1, "IP": "db.internal"}]}}]));
    assert_eq!(instances[0].record.proxy_mode, "quic");
    assert_eq!(instances[0].record.port_list()[0].ip, "db.internal");
}

#[test]
fn untidy_entries_are_accepted_with_remarks() {
    let port = |kind: &str| json!([{"Type": kind, "Port": 1, "ServicePort": 2}]);
    let twice = json!({"Service": {"Name": "b", "Ports": port("tcp")}});
    let text = json!([
        {"Service": {"Name": " a ", "ProxyMode": "TCP", "Ports": port("TCP")}},
        twice, twice,
    ]);
    let StaticServices {
        instances,
        problems,
    } = content(&text.to_string());
    let services = instances.iter().map(|instance| &instance.record);
    let modes = services.map(|service| (&*service.name, &*service.proxy_mode));
    assert_eq!(Vec::from_iter(modes), [("a", "tcp"), ("b", "http")]);

    assert_eq!(
        Vec::from_iter(problems.iter().map(|problem| &problem.what)),
        [
            "static service \" a \" has spaces around its name, which are ignored",
            "static service \"b\" is listed again with the same ports; the first entry is used",
        ]
    );
    let StaticServices {
        instances,
        problems,
    } = content("null");
    assert_eq!(instances, []);
    let remark = r#"static file "static.json" is null instead of a list, so it has no services"#;
    assert_eq!(problems[0].what, remark);
    assert_eq!(content("[]"), StaticServices::default());
}

/// An entry with every key.
const FULL_ENTRY: &str = r#"[{
    "Service": {"Name": "db", "Image": "pg", "Hostname": "a", "ProxyMode": "tcp", "Weight": 1,
        "Locality": "any", "Sticky": "client", "SidecarBackup": true, "OnUnhealthy": "close",
        "Ports": [{"Type": "udp", "Port": 1, "ServicePort": 2, "IP": "10.0.0.9"}]},
    "Check": {"Args": "a", "Headers": {}, "Interval": "1s", "Timeout": "1s", "Rise": 1, "Fall": 1},
    "ListenPort": 3
}]"#;

#[test]
fn yaml_is_recognised() {
    for text in [
        "# services\n- Service:\n    Name: a\n",
        "---\nServices:\n",
        "Service: {Name: a}",
        "--- # services\n- Service:\n    Name: a\n",
        "%YAML 1.2\n---\n-\n  Service:\n    Name: a\n",
        "\"Service\":\n  Name: a\n",
    ] {
        let hint = "this looks like YAML; the static file is JSON";
        assert!(error(text).ends_with(hint), "{text}");
    }
    assert!(!error(r#"[{"Service": 1}]"#).contains("YAML"));
}

#[test]
fn weight_is_a_number_from_1_to_255() {
    let weighed = |weight| json!([{"Service": {"Name": "a", "Weight": weight}}]);
    assert_eq!(parsed(&weighed(json!(30)))[0].record.weight, Some(30));
    assert_eq!(parsed(&weighed(json!(null)))[0].record.weight, None);
    for wrong in [json!(0), json!(256), json!("x")] {
        let error = error(&weighed(wrong).to_string());
        assert!(error.contains("a weight from 1 to 255"), "{error}");
    }
}

#[test]
fn backup_of_another_tool_is_ignored() {
    for (value, is_ours) in [
        (json!(true), true),
        (json!(1), false),
        (json!({"at": 3}), false),
    ] {
        let ports = json!([{"Port": 80, "ServicePort": 9000}]);
        let file = json!([{"Service": {"Name": "a", "Backup": value, "Ports": ports}}]);
        assert_eq!(parsed(&file)[0].record.tags.is_backup(), is_ours);
    }
}

#[test]
fn ids_do_not_depend_on_other_entries() {
    let [a, b] = ["a", "b"].map(|name| json!({"Service": {"Name": name}}));
    let both = ids(&json!([a, b]));
    assert_eq!(ids(&json!([b, a])), [both[1].clone(), both[0].clone()]);
    assert_eq!(ids(&json!([b])), both[1..]);
    let is_id = |id: &String| id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    assert!(both.iter().all(is_id), "{both:?}");
}

#[test]
fn ids_differ_by_host_name_image_and_ports() {
    let twin = json!({"Service": {"Name": "a"}});
    let all = ids(&json!([
        twin,
        {"Service": {"Name": "a", "Hostname": "db-1"}},
        {"Service": {"Name": "a", "Image": "a"}},
        {"Service": {"Name": "aa"}},
        {"Service": {"Name": "a", "Ports": [{"Port": 1}]}},
        {"Service": {"Name": "a", "Ports": [{"Port": 1, "ServicePort": 1}]}},
        {"Service": {"Name": "a", "Ports": [{"Port": 1, "Type": "udp"}]}},
        {"Service": {"Name": "a", "Ports": [{"Port": 1, "IP": "10.0.0.1"}]}},
        {"Service": {"Name": "a", "Ports": [{"Port": 1}, {"Port": 1}]}},
    ]));
    assert_eq!(BTreeSet::from_iter(&all).len(), all.len(), "{all:?}");
    assert_eq!(ids(&json!([twin, twin])), all[..1]);
    // The ID does not depend on the check and the mode, and defaults may be explicit.
    let same = json!([{"Service": {"Name": "a", "Hostname": "web-01", "ProxyMode": "tcp"},
                       "Check": {"Type": "AlwaysSuccessful"}}]);
    assert_eq!(ids(&same), all[..1]);
}

#[test]
fn invisible_characters_are_trimmed_or_rejected() {
    let text = json!([{"Service": {"\u{feff}Name": "web\u{200b}", "ProxyMode\u{a0}": "tcp\u{a0}"},
                       "Check": {"Type": "Tcp\u{200b}"}}]);
    let Instance {
        record: service,
        check,
        ..
    } = &parsed(&text)[0];
    assert_eq!((&*service.name, &*service.proxy_mode), ("web", "tcp"));
    assert_eq!(check.kind.as_deref(), Some("Tcp"));
    let errors = errors(&[
        "[{\"Service\": {\"Name\": \"w\u{200b}eb\"}}]",
        "[\n{\u{a0}\"Service\": {\"Name\": \"web\"}}]",
    ]);
    expect![[r#"
        line 1, column 31: [0].Service.Name: character 2 is invisible (U+200B)
        line 2, column 2: this character is invisible; replace it with a space
    "#]]
    .assert_eq(&errors);
}

#[test]
fn errors_name_file_position_and_expected_value() {
    let errors = errors(&[
        "",
        "\n",
        "{}",
        "[{\"Service\": {\"Name\": \"a\"}},\n]",
        "[\n// the database\n]",
        "[] []",
        "[7]",
        r#"[{"Service": {"Image": "x"}}]"#,
        "[{\"Service\": {\"Name\": \"a\\nb\"}}]",
        "[{\"Service\": {\"Name\": \"a\"}},\n {\"Service\": {\"Name\": \"b\", \"Ports\": [\n  \
         {\"Port\": 1},\n  {\"port\": \"5432\"}]}}]",
        r#"[{"Service": {"Ports": [{"Port": 65536}]}}]"#,
        r#"[{"Service": {"Ports": [{"Port": -1}]}}]"#,
        r#"[{"Service": {"Ports": [{"Port": 80.0}]}}]"#,
        r#"[{"Service": {"Ports": [{"ServicePort": 1}]}}]"#,
        r#"[{"Service": {"Ports": [{"Type": "tpc"}]}}]"#,
        r#"[{"Service": {"Ports": {}}}]"#,
        r#"[{"Service": {"Name": 7}}]"#,
        r#"[{"Check": {"Args": ["/bin/true"]}}]"#,
        r#"[{"ListenPort": 70000}]"#,
    ]);
    expect![[r#"
        line 1, column 0: the file is empty; write [] if it has no services
        line 2, column 0: the file is empty; write [] if it has no services
        line 1, column 2: invalid type: map, expected an array
        line 2, column 1: [1]: trailing comma
        line 2, column 1: [0]: expected value
        line 1, column 4: trailing characters
        line 1, column 2: [0]: invalid type: integer, expected a target such as {"Service": {…}, "Check": {…}}
        line 1, column 28: [0].Service.Name: it is empty, expected the name of the service
        line 1, column 29: [0].Service: field Name holds a control character
        line 4, column 17: [1].Service.Ports[1].Port: invalid type: string, expected a port from 0 to 65535
        line 1, column 38: [0].Service.Ports[0].Port: invalid value: integer, expected a port from 0 to 65535
        line 1, column 35: [0].Service.Ports[0].Port: invalid type: integer, expected a port from 0 to 65535
        line 1, column 37: [0].Service.Ports[0].Port: invalid type: floating point, expected a port from 0 to 65535
        line 1, column 42: [0].Service.Ports[0].Port: it is 0 or absent, expected the real port, 1 to 65535
        line 1, column 38: [0].Service.Ports[0].Type: invalid value: string, expected "tcp" or "udp"
        line 1, column 25: [0].Service.Ports: invalid type: map, expected an array
        line 1, column 23: [0].Service.Name: invalid type: integer, expected a string
        line 1, column 20: [0].Check.Args: invalid type: sequence, expected a string
        line 1, column 21: [0].ListenPort: invalid value: integer, expected a port from 0 to 65535
    "#]].assert_eq(&errors);
}

#[test]
fn reads_and_validates_check_settings() {
    let check = |pace: Value| {
        let mut target = json!([{"Service": {"Name": "a"}}]);
        target[0]["Check"] = pace;
        parsed(&target)[0].check.clone()
    };
    let text = |text: &str| Some(text.to_owned());
    let spec = CheckSpec {
        interval: text("500ms"),
        timeout: text("1m30s"),
        rise: text("2"),
        fall: text("3"),
        ..CheckSpec::default()
    };
    assert_eq!(
        check(json!({"Interval": "500ms", "timeout": "1m30s", "RISE": 2, "Fall": "3"})),
        spec
    );
    let silent = json!({"Interval": "", "Timeout": null, "Rise": "", "Fall": null});
    assert_eq!(check(silent), CheckSpec::default());
    let headers = check(json!({"Headers": {"Host": "shop.example"}})).headers;
    assert_eq!(
        headers.0,
        [("Host".to_owned(), "shop.example".to_owned())].into()
    );
    let errors = errors(&[
        r#"[{"Check": {"Headers": {"X-Token": 12345}}}]"#,
        r#"[{"Check": {"Interval": "3"}}]"#,
        r#"[{"Check": {"Timeout": 3}}]"#,
        r#"[{"Check": {"Rise": "many"}}]"#,
    ]);
    expect![[r#"
        line 1, column 40: [0].Check.Headers: invalid type: integer, expected a string
        line 1, column 27: [0].Check.Interval: invalid value: string, expected a duration such as "3s", "1m30s" or "500ms"
        line 1, column 24: [0].Check.Timeout: invalid type: integer, expected a duration such as "3s", "1m30s" or "500ms"
        line 1, column 26: [0].Check.Rise: invalid value: string, expected a number of results in a row such as 3
    "#]].assert_eq(&errors);
}

#[test]
fn endless_nesting_is_an_error_without_a_stack_overflow() {
    // The value of an unknown key is skipped, so it is read to its full depth.
    for start in ["", r#"[{"Future": "#] {
        let deep = start.to_owned() + &"[".repeat(100_000);
        assert!(parse(&deep, &config("x"), Timestamp::EPOCH).is_err());
    }
}

/// A watched file; its events arrive at `events`.
struct Watched {
    directory: tempfile::TempDir,
    sources_tx: watch::Sender<DiscoveryStatus>,
    reload_tx: watch::Sender<u64>,
    events_rx: mpsc::Receiver<(SourceName, SourceEvent)>,
    shutdown: CancellationToken,
    task: JoinHandle<()>,
}

impl Watched {
    fn start(content: Option<&str>) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("static.json");
        if let Some(content) = content {
            std::fs::write(&path, content).unwrap();
        }
        let (events_tx, events_rx) = mpsc::channel(1);
        let shutdown = CancellationToken::new();
        let sources_tx = watch::Sender::<DiscoveryStatus>::default();
        let (reload_tx, reload_rx) = watch::channel(0);
        let task = run(
            config(path),
            dns_names(LocalHost::default()),
            sources_tx.clone(),
            reload_rx,
            events_tx,
            shutdown.clone(),
        );
        let task = tokio::spawn(task);
        Self {
            directory,
            sources_tx,
            reload_tx,
            events_rx,
            shutdown,
            task,
        }
    }

    fn path(&self) -> PathBuf {
        self.directory.path().join("static.json")
    }

    /// Replaces the file like editors and configuration tools: by another file, renamed over the
    /// old one.
    fn replace(&self, content: &str) {
        let other: &Path = &self.directory.path().join("new");
        std::fs::write(other, content).unwrap();
        std::fs::rename(other, self.path()).unwrap();
    }

    async fn next(&mut self) -> SourceEvent {
        let event = timeout(Duration::from_secs(60), self.events_rx.recv()).await;
        let (source, event) = event.expect("an event in time").unwrap();
        assert_eq!(source, SourceName::Static);
        event
    }

    async fn listing(&mut self) -> Vec<Instance> {
        assert_eq!(self.next().await, SourceEvent::Init);
        let mut instances = Vec::new();
        loop {
            match self.next().await {
                SourceEvent::InitApply(instance) => instances.push(instance),
                SourceEvent::InitDone => return instances,
                other => panic!("unexpected {other:?}"),
            }
        }
    }

    /// Published status of the source.
    fn status(&self) -> Value {
        let document: Value = self.sources_tx.borrow().to_json();
        document["sources"]["static"].clone()
    }

    async fn names(&mut self) -> Vec<String> {
        let instances = self.listing().await.into_iter();
        let mut names: Vec<_> = instances.map(|instance| instance.record.name).collect();
        names.sort();
        names
    }

    /// Asserts that the source sends no event for several polls.
    async fn silence(&mut self) {
        let event = timeout(Duration::from_secs(20), self.events_rx.recv()).await;
        assert!(event.is_err(), "{event:?}");
    }
}

fn file(names: &[&str]) -> String {
    let target = |name| json!({ "Service": { "Name": name } });
    Value::from_iter(names.iter().map(target)).to_string()
}

#[tokio::test(start_paused = true)]
async fn reread_keeps_the_creation_time_of_unchanged_entries() {
    let mut watched = Watched::start(Some(&file(&["a"])));
    let before = watched.listing().await;
    watched.replace(&file(&["a", "b"]));
    let after = watched.listing().await;
    assert_eq!(after.len(), 2);
    assert!(after.contains(&before[0]), "{after:?}");
    std::fs::write(watched.path(), file(&["b"])).unwrap();
    assert_eq!(watched.names().await, ["b"]);
}

/// Updates the file as the kubelet updates a ConfigMap: it is a link into `..data`, a link that is
/// replaced.
#[tokio::test(start_paused = true)]
async fn swapped_symlink_is_a_change() {
    use std::os::unix::fs::symlink;
    let mut watched = Watched::start(None);
    let directory = watched.directory.path().to_owned();
    let publish = |version: &str, names: &[&str]| {
        std::fs::create_dir(directory.join(version)).unwrap();
        std::fs::write(directory.join(version).join("static.json"), file(names)).unwrap();
        symlink(version, directory.join("..data_tmp")).unwrap();
        std::fs::rename(directory.join("..data_tmp"), directory.join("..data")).unwrap();
    };
    publish("..v1", &["a"]);
    symlink("..data/static.json", watched.path()).unwrap();
    assert_eq!(watched.names().await, ["a"]);
    publish("..v2", &["b"]);
    std::fs::remove_dir_all(directory.join("..v1")).unwrap();
    assert_eq!(watched.names().await, ["b"]);
}

#[tokio::test(start_paused = true)]
async fn reload_rereads_the_file_at_once() {
    let mut watched = Watched::start(Some(&file(&["a"])));
    assert_eq!(watched.names().await, ["a"]);
    // Between two polls, and without a change of the file.
    tokio::time::sleep(POLL_INTERVAL / 2).await;
    let requested = tokio::time::Instant::now();
    watched.reload_tx.send_modify(|count| *count += 1);
    assert_eq!(watched.names().await, ["a"]);
    assert!(requested.elapsed() < POLL_INTERVAL / 2);
}

#[tokio::test(start_paused = true)]
async fn status_reports_errors_with_their_position() {
    let mut watched = Watched::start(Some(&file(&["a", "b"])));
    let until = async |watched: &Watched, state: &str| {
        while watched.status()["state"] != state {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        watched.status()
    };
    watched.listing().await;
    let status = until(&watched, "following").await;
    assert_eq!(status["instances"], 2);
    assert_eq!(status["trouble"], Value::Null);
    watched.replace("[\n7]");
    let status = until(&watched, "invalid").await;
    assert_eq!(status["instances"], 2);
    let trouble = status["trouble"].as_str().unwrap();
    assert!(trouble.contains("line 2, column 1"), "{trouble}");
    std::fs::remove_file(watched.path()).unwrap();
    let status = until(&watched, "unreachable").await;
    let trouble = status["trouble"].as_str().unwrap();
    assert!(trouble.contains("does not exist"), "{trouble}");
    watched.replace("[{\"Service\": {\"Name\": \"q\", \"ProxyMode\": \"quic\"}}]");
    watched.listing().await;
    until(&watched, "following").await;
    let document: Value = watched.sources_tx.borrow().to_json();
    let remark = document["remarks"][0]["remarks"][0].as_str().unwrap();
    assert!(remark.contains("ProxyMode \"quic\""), "{remark}");
}

#[tokio::test(start_paused = true)]
async fn invalid_or_missing_file_keeps_the_services() {
    let mut watched = Watched::start(Some(&file(&["a"])));
    assert_eq!(watched.names().await, ["a"]);
    watched.replace("[{\"Service\": {\"Name\": \"b\"}},]");
    watched.silence().await;
    std::fs::remove_file(watched.path()).unwrap();
    watched.silence().await;
    watched.replace(&file(&["c"]));
    assert_eq!(watched.names().await, ["c"]);
}

#[tokio::test(start_paused = true)]
async fn file_may_appear_after_the_start() {
    let mut watched = Watched::start(None);
    watched.silence().await;
    watched.replace(&file(&["a"]));
    assert_eq!(watched.names().await, ["a"]);
}

#[tokio::test(start_paused = true)]
async fn errors_have_kinds_and_invalid_content_is_a_problem_while_it_lasts() {
    let directory = tempfile::tempdir().unwrap();
    let (events_tx, _events_rx) = mpsc::channel(8);
    let config = config(directory.path().join("static.json"));
    let path = config.path.clone();
    let mut watcher = StaticFileWatcher {
        config,
        names: dns_names(LocalHost::default()),
        reporter: StatusReporter::new(SourceName::Static, watch::Sender::default()),
        events_tx,
        announced: BTreeMap::new(),
    };
    let error = read_static_services(&watcher.config).await.unwrap_err();
    assert!(matches!(error, StaticError::Missing { .. }), "{error}");
    std::fs::create_dir(&path).unwrap();
    let error = read_static_services(&watcher.config).await.unwrap_err();
    assert!(matches!(error, StaticError::NoFile { .. }), "{error}");
    std::fs::remove_dir(&path).unwrap();
    std::fs::write(&path, b"[\"\xff\"]").unwrap();
    assert!(matches!(
        read_static_services(&watcher.config).await,
        Err(StaticError::Read { error, .. }) if error.kind() == io::ErrorKind::InvalidData
    ));
    std::fs::write(&path, "[7]").unwrap();
    let error = read_static_services(&watcher.config).await.unwrap_err();
    let problem = error.to_problem(&path);
    assert_eq!(error.source_state(), "invalid");
    assert!(
        problem
            .what
            .ends_with("is invalid at line 1, column 2, in entry [0]")
    );
    assert!(
        problem
            .cause
            .starts_with("found integer, expected a target")
    );
    watcher
        .reporter
        .mark_source_unavailable(error.source_state(), problem, 0, None);
    assert_eq!(watcher.reporter.outage.problems().len(), 1);
    std::fs::write(&path, "[]").unwrap();
    let instances = read_static_services(&watcher.config).await.unwrap();
    watcher.announce_instances(instances).await.unwrap();
    assert_eq!(watcher.reporter.outage.problems(), []);
}

#[tokio::test(start_paused = true)]
async fn stops_on_shutdown_or_closed_receiver() {
    // The second event is never received, so the source waits inside a listing.
    let watched = Watched::start(Some(&file(&["a"])));
    watched.shutdown.cancel();
    watched.task.await.unwrap();
    let watched = Watched::start(Some(&file(&["a"])));
    drop(watched.events_rx);
    watched.task.await.unwrap();
}

#[test]
fn ports_of_other_hosts_have_one_limit() {
    let ports = vec![json!({ "Port": 80 }); 1024];
    let entry = |number| json!({ "Service": { "Name": "a", "Hostname": format!("h{number}"), "Ports": ports } });
    let text = Value::from_iter((0..33).map(entry)).to_string();
    let error = parse(&text, &config("static.json"), Timestamp::EPOCH).unwrap_err();
    let expected = "has 33792 ports of other hosts, expected at most 32768";
    assert!(error.to_string().ends_with(expected), "{error}");
}

#[test]
fn ip_that_is_neither_an_address_nor_a_name_gets_a_remark() {
    let remarks = |ip| {
        let file = json!([{"Service": {"Name": "a", "Ports": [{"Port": 1, "IP": ip}]}}]);
        content(&file.to_string()).problems.len()
    };
    assert_eq!(["db", "DB-1.eu_west.example.", "::1"].map(remarks), [0; 3]);
    assert_eq!(
        ["10.0.0.300", "db:5432", "db..lab", "[::1]"].map(remarks),
        [1; 4]
    );
}

#[tokio::test]
async fn routed_name_has_its_stored_address_until_the_first_answer() {
    // Names below `localhost` resolve without a DNS server.
    let written = parsed(&json!([{"Service": {"Name": "db", "Ports": [
        {"Port": 1, "ServicePort": 2, "IP": "DB.localhost"},
        {"Port": 3, "IP": "DB.localhost"},
    ]}}]));
    let mut names = dns_names(LocalHost {
        static_addresses: [("db.localhost".to_owned(), [10, 0, 0, 7].into())].into(),
        ..LocalHost::default()
    });
    let mut instance = written[0].clone();
    let ips = |instance: &Instance| [0, 1].map(|at| instance.record.port_list()[at].ip.clone());
    names.track_names(&written, FIRST_DNS_LOOKUP_TIMEOUT).await;
    assert!(names.write_resolved_addresses(&mut instance));
    assert_eq!(ips(&instance), ["10.0.0.7", "DB.localhost"]);

    names.wait_for_change().await;
    assert!(names.write_resolved_addresses(&mut instance));
    assert_eq!(ips(&instance), ["127.0.0.1", "DB.localhost"]);
    assert!(!names.write_resolved_addresses(&mut instance));
    assert_eq!(instance.with_dns_names().as_ref(), written.first());
    assert_eq!(instance.stable_names()[0], "DB.localhost:1");
}

#[tokio::test]
async fn address_of_the_previous_agent_is_a_former_one_even_if_dns_answers_before_the_file_is_read()
{
    let mut written = parsed(
        &json!([{"Service": {"Name": "db", "OnUnhealthy": "close", "Ports": [
            {"Port": 1, "ServicePort": 2, "IP": "db.localhost"},
        ]}}]),
    );
    let previous = IpAddr::from([10, 0, 0, 7]);
    let mut names = dns_names(LocalHost {
        static_addresses: [("db.localhost".to_owned(), previous)].into(),
        ..LocalHost::default()
    });
    names.wait_for_change().await;
    names.track_names(&written, FIRST_DNS_LOOKUP_TIMEOUT).await;
    names.write_resolved_addresses(&mut written[0]);
    assert!(written[0].record.tags.former_dns_addresses().eq([previous]));
}
