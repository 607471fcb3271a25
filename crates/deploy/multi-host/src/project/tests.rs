use std::{fs, path::Path, process::Command};

use compose::rules::teardown::{VolumeFacts, VolumeKeepReason};

use super::{
    checkout::Checkout, references::ComposeReferences, settings::SidecarYamlSettings,
    variables::ComposeVariableScope,
};

const HOSTS: &str = "hosts:\n  web-01: [web, db]\n";

fn write(root: &Path, files: &[(&str, &str)]) {
    for (path, text) in files {
        fs::create_dir_all(root.join(path).parent().unwrap()).unwrap();
        fs::write(root.join(path), text).unwrap();
    }
}

fn open(root: &Path) -> Checkout {
    Checkout::open(&root.join("sidecar.yaml")).unwrap()
}

fn sent(root: &Path) -> String {
    let entries = open(root).build_manifest().unwrap().entries;
    entries
        .into_iter()
        .map(|entry| entry.path)
        .collect::<Vec<_>>()
        .join(" ")
}

#[test]
fn file_is_read_as_editors_save_it() {
    let root = tempfile::tempdir().unwrap();
    for text in [
        HOSTS,
        "\u{feff}hosts:\r\n  web-01:\r\n  - web  # public\r\n  - 'db'",
        "x-all: &all [web, db]\nhosts: {web-01: *all}",
    ] {
        write(
            root.path(),
            &[
                ("sidecar.yaml", text),
                ("compose.yaml", "\u{feff}name: shop\r\n"),
            ],
        );
        let Checkout {
            settings,
            references,
            ..
        } = open(root.path());
        assert_eq!(settings.errors, []);
        assert_eq!(
            settings.hosts,
            [("web-01".into(), vec!["web".into(), "db".into()])]
        );
        assert_eq!(references.name, "shop");
    }
}

#[test]
fn all_faults_are_reported_with_their_lines() {
    let text = "# wbe\nhosts:\n  -oProxyCommand=x: []\n  one:\n    - wbe\nservices:\n  web: {htpp: true, data: maybe}\nfile: a\nexclude: [../b]\nname: My Shop";
    let settings = SidecarYamlSettings::parse("f", text);
    let errors = [
        settings.errors.clone(),
        settings.unknown_service_errors(&["web"]),
    ]
    .concat();
    let expected = [
        "f, line 3: \"-oProxyCommand=x\" is not an SSH destination",
        "f, line 7: unknown key \"htpp\"; did you mean http?",
        "f, line 7: services.web.data: expected true or false, got \"maybe\"",
        "f, line 8: unknown key \"file\"; did you mean files?",
        "f, line 9: exclude: expected a path inside the project directory, without wildcards, got \"../b\"",
        "f, line 10: invalid project name \"My Shop\"",
        "f, line 5: unknown service \"wbe\"; did you mean web?",
    ];
    assert_eq!(errors.len(), expected.len(), "{errors:?}");
    for (error, start) in errors.iter().zip(expected) {
        assert!(error.what.starts_with(start), "{error}");
    }
    for text in ["", "hosts: [a]", "hosts: {a: [], a: []}", "hosts:\n\ta: []"] {
        assert_ne!(SidecarYamlSettings::parse("f", text).errors, [], "{text}");
    }
}

#[test]
fn repository_sends_what_git_tracks_and_what_compose_names() {
    let root = tempfile::tempdir().unwrap();
    let compose = "include: [sub/more.yaml]
x-app: &app {env_file: ['${STAGE:-dev}.env', {path: only-on-hosts.env}]}
secrets: {key: {file: ./keys/../key}}
services: {web: {<<: *app, ports: !reset []}}";
    let more = "services: {db: {env_file: db.env}}";
    write(
        root.path(),
        &[
            ("sidecar.yaml", HOSTS),
            ("compose.yaml", compose),
            ("sub/more.yaml", more),
            (".env", "STAGE=prod"),
        ],
    );
    write(
        root.path(),
        &[
            "app",
            "dev.env",
            "prod.env",
            "key",
            "sub/db.env",
            "compose.override.yaml",
        ]
        .map(|path| (path, "")),
    );
    assert_eq!(
        sent(root.path()),
        ".env app compose.override.yaml compose.yaml dev.env key prod.env sub/db.env sub/more.yaml"
    );

    for line in ["init -q", "add app compose.yaml sidecar.yaml"] {
        assert!(
            Command::new("git")
                .args(line.split(' '))
                .current_dir(&root)
                .status()
                .expect("apt-get install git")
                .success()
        );
    }
    assert_eq!(
        sent(root.path()),
        ".env app compose.yaml key prod.env sub/db.env sub/more.yaml"
    );
    assert_eq!(
        open(root.path()).build_manifest().unwrap().absent,
        ["only-on-hosts.env", "sub/.env"]
    );

    let submodule = format!("160000,{},theme", "1".repeat(40));
    Command::new("git")
        .args(["update-index", "--add", "--cacheinfo", &submodule])
        .current_dir(&root)
        .status()
        .unwrap();
    let checkout = open(root.path());
    let omissions = checkout
        .unsent_problems(&checkout.build_manifest().unwrap())
        .unwrap();
    assert_eq!(
        omissions[0].what,
        "your checkout lacks the content of theme"
    );
}

#[test]
fn variables_are_replaced_as_by_compose() {
    let scope = ComposeVariableScope {
        forwarded: [("TAG".into(), "$v1".into())].into(),
        env_files: "A=1\nEMPTY=\nexport A='2' # last\nTAG=old\nFILE=$A.env\nLOOP=$LOOP\nSTAGE=${STAGE:-prod}".into(),
    };
    let result = |text| scope.interpolate(text);
    assert_eq!(result("$STAGE.env").unwrap(), "prod.env");
    assert_eq!(
        result("${B:-${A}.env} ${A:+x}${B:+y} $FILE $TAG").unwrap(),
        "2.env x 2.env $v1"
    );
    assert_eq!(
        result("$A/${A}$$A${B:-3}${EMPTY:-4}${EMPTY-5}").unwrap(),
        "2/2$A34"
    );
    assert_eq!(
        ["$B", "${A", "${B:-$C}", "$LOOP"].map(result),
        [None, None, None, None]
    );
}

#[test]
fn repository_without_tracked_files_keeps_ignored_ones_unless_they_are_inputs() {
    let root = tempfile::tempdir().unwrap();
    let compose = "services: {web: {volumes: ['./dist:/www:ro', './data:/data']}}";
    write(
        root.path(),
        &[
            ("sidecar.yaml", HOSTS),
            ("compose.yaml", compose),
            (".gitignore", "dist\ndata\n*.sql"),
        ],
    );
    write(
        root.path(),
        &["app/code", "app/dump.sql", "data/rows", "dist/page"].map(|path| (path, "")),
    );
    Command::new("git")
        .args(["init", "-q"])
        .current_dir(&root)
        .status()
        .unwrap();
    assert_eq!(
        sent(root.path()),
        ".gitignore app/code compose.yaml dist/page"
    );
}

#[test]
fn merge_keys_apply_and_a_value_under_environment_is_not_repeated() {
    let text = "x-a: &a {http: true}\nx-b: &b {<<: *a}\nservices: {web: {<<: *b}}\nenvironment: [TAG, KEY=hunter2, PATH]\n";
    let settings = SidecarYamlSettings::parse("sidecar.yaml", &format!("{text}{HOSTS}"));
    assert_eq!(settings.labels[0].value, "http");
    assert_eq!(settings.environment, ["TAG"]);
    assert_eq!(settings.errors.len(), 2);
    assert!(!format!("{:?}", settings.errors).contains("hunter2"));
}

#[test]
fn external_volumes_are_recognised_in_every_spelling() {
    let root = tempfile::tempdir().unwrap();
    fs::write(
        root.path().join("compose.yaml"),
        "{name: shop, volumes: {rows: }}",
    )
    .unwrap();
    for (volumes, expected) in [
        ("rows: {external: false}", None),
        ("rows: {external: '${KEEP:-false}'}", None),
        ("other: {external: true}", None),
        ("rows: {external: true}", Some(VolumeKeepReason::External)),
        (
            "rows: {external: $ONLY_ON_THE_HOST}",
            Some(VolumeKeepReason::External),
        ),
        (
            "shop_rows: {external: true}",
            Some(VolumeKeepReason::External),
        ),
        (
            "old: {external: {name: shop_rows}}",
            Some(VolumeKeepReason::External),
        ),
        (
            "old: {external: true, name: '${COMPOSE_PROJECT_NAME}_rows'}",
            Some(VolumeKeepReason::External),
        ),
        (
            "rows: {external: true",
            Some(VolumeKeepReason::MaybeExternal),
        ),
    ] {
        fs::write(
            root.path().join("compose.override.yaml"),
            format!("volumes: {{{volumes}}}"),
        )
        .unwrap();
        let references =
            ComposeReferences::find(root.path(), &SidecarYamlSettings::default(), &|_| true)
                .unwrap();
        let volume = VolumeFacts {
            name: "shop_rows",
            ..VolumeFacts::default()
        };
        assert_eq!(
            references.volumes.reason_to_keep("shop", volume),
            expected,
            "{volumes}"
        );
    }
}

#[test]
fn image_variables_are_found_through_env_files_and_extends() {
    let root = tempfile::tempdir().unwrap();
    write(
        root.path(),
        &[
            ("sidecar.yaml", &format!("{HOSTS}environment: [TAG, KEY]")),
            (
                "compose.yaml",
                "services: {web: {image: $IMAGE, environment: [KEY]}, worker: {extends: web}}",
            ),
            (".env", "IMAGE=shop:${TAG}"),
        ],
    );
    let found = open(root.path()).references.image_variables;
    assert_eq!(format!("{found:?}"), r#"{"TAG": {"web", "worker"}}"#);
}

#[test]
fn forwarded_project_name_is_rejected_with_the_key_that_replaces_it() {
    let settings = SidecarYamlSettings::parse(
        "sidecar.yaml",
        &format!("{HOSTS}environment: [COMPOSE_PROJECT_NAME]"),
    );
    assert!(
        settings.errors[0]
            .to_string()
            .contains("set `name:` in sidecar.yaml")
    );
}
