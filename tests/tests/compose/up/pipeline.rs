//! Deploys from a pipeline, and their rollback from another checkout.

use blackbox::{Image, Page, require};

use super::*;

const REPOSITORY: &str = "127.0.0.1:5000/shop";

fn start_registry(lab: &Lab, daemon: &DockerDaemon, host: &ProjectDirectory<'_>) {
    let settings = lab.write(
        "registry.yaml",
        "{version: 0.1, storage: {inmemory: {}}, http: {addr: '127.0.0.1:5000'}}",
    );
    let files = [
        (&*require("docker-registry"), "registry"),
        (&settings, "settings.yaml"),
    ];
    daemon.import(&Image::from_files(lab, &files), "registry", &[]);
    host.run(
        "docker run -d --name registry --network host registry /registry serve /settings.yaml",
    );
    wait("the registry responds", || {
        host.try_run("curl -fs http://127.0.0.1:5000/v2/")
    });
}

/// Returns the command at the end of the output.
fn suggested(output: &str) -> &str {
    &output[output.rfind("TAG=").expect(output)..]
}

#[test]
fn pipeline_of_the_manual_is_rolled_back_from_a_second_checkout() {
    on_hosts(|lab, checkout, [one], [daemon]| {
        start_registry(lab, daemon, one);
        let manual = Page::read("docs/guides/releases.md");
        let blocks = manual.section("## From a pipeline");
        let (_, deploy) = blocks[1].text.rsplit_once("run: ").unwrap();
        checkout.write(
            "sidecar.yaml",
            &blocks[0]
                .text
                .replace("deploy@web-01.example.org: [web, db]", "one: [web]"),
        );
        checkout.write(
            "compose.yaml",
            &format!(
                "services:
  web: {{build: ., image: '{REPOSITORY}:$TAG', environment: [API_KEY], stop_signal: SIGKILL}}"
            ),
        );
        checkout.run("echo dist >.gitignore; mkdir dist; touch dist/app");
        let pipeline = |line: &str| {
            checkout.write(
                "Dockerfile",
                &format!("FROM {IMAGE}\nCOPY . /app\n{line}\n"),
            );
            let tag = checkout.run(&format!("{COMMIT}; git rev-parse HEAD"));
            let image = format!("{REPOSITORY}:{tag}");
            one.run(&format!(
                "docker build -t {image} {}; docker push {image}; docker rmi {image}",
                checkout.path().display()
            ));
            checkout.try_run(&format!(
                "TAG={tag} API_KEY=hunter22 {} --watch 0s",
                deploy.trim()
            ))
        };
        let laptop = |script: &str| checkout.try_run(&format!("cd ../second; {script}"));
        let running = || in_web(checkout, "echo $VERSION $API_KEY");
        pipeline("ENV VERSION=1").unwrap();
        pipeline("ENV VERSION=2").unwrap();
        let failure = pipeline(r#"CMD ["/bin/busybox", "false"]"#).unwrap_err();
        let second = checkout.run("git clone -q . ../second; git rev-parse HEAD~");
        assert_says(&failure, &[&format!("deployed commit {second:.8}")]);
        assert_eq!(
            suggested(&failure),
            format!("TAG={second} sidecar up --no-build")
        );

        let without_dist = laptop("git checkout -q HEAD~; sidecar up").unwrap_err();
        assert!(without_dist.ends_with("build it first"), "{without_dist}");
        laptop(&format!("cp -r ../shop/dist .; {}", suggested(&failure))).unwrap();
        // The first of these runs must not teach the host that this commit has the newer tag.
        let output =
            laptop("git checkout -q HEAD~; sidecar up --no-build; sidecar up --no-build").unwrap();
        assert_says(
            &output,
            &[
                "reused: API_KEY, TAG",
                "But the image of web is not rolled back",
            ],
        );
        assert_eq!(running(), "2 hunter22");
        laptop(&format!("{} --watch 0s", suggested(&output))).unwrap();
        assert_eq!(running(), "1 hunter22");
        laptop(
            &manual.section("## Rolling back")[0]
                .text
                .replace("1a2b3c4d", &second),
        )
        .unwrap();
        assert_eq!(running(), "2 hunter22");

        let output = laptop(&format!("echo ENV VERSION=local >>Dockerfile; {UP}")).unwrap();
        assert_says(
            &output,
            &["the build has replaced the registry's", "add --no-build"],
        );
        assert_eq!(running(), "local hunter22");
        laptop(&format!("{UP} --no-build")).unwrap();
        assert_eq!(running(), "2 hunter22");
        assert_says(
            &laptop("TAG=none sidecar up --no-build").unwrap_err(),
            &["docker login"],
        );
        let output =
            laptop("rm -r dist; sed -i /include/d sidecar.yaml; sidecar up --dry-run").unwrap();
        assert_says(&output, &["the build context of web lacks dist"]);
    });
}

#[test]
fn hosts_agree_on_a_variable_after_the_deploy_of_one_service() {
    on_hosts(|_, checkout, [_, _], _| {
        checkout.write(
            "compose.yaml",
            &format!(
                "services:
  web: {{image: {IMAGE}, stop_signal: SIGKILL, environment: [TAG]}}
  api: {{image: {IMAGE}, stop_signal: SIGKILL}}"
            ),
        );
        checkout.write(
            "sidecar.yaml",
            "{hosts: {one: [web], two: [api]}, environment: [TAG]}",
        );
        checkout.run(&format!("echo TAG=dev >.env; TAG=v1 {UP}; TAG=v2 {UP} web"));
        assert_says(
            &checkout.run(UP),
            &["reused: TAG (overrides .env)", "up to date"],
        );
        assert_eq!(in_web(checkout, "echo $TAG"), "v2");
    });
}

#[test]
fn clone_without_a_nested_submodule_deletes_nothing() {
    on_hosts(|_, checkout, [_], _| {
        write_web(checkout, "volumes: ['./theme:/theme:ro']", "");
        let git =
            |script: &str| checkout.try_run(&format!("export GIT_ALLOW_PROTOCOL=file; {script}"));
        git(&format!(
            "mkdir ../fonts ../theme; cd ../fonts; touch serif; {COMMIT}
            cd ../theme; git init -q; git submodule -q add ../fonts; {COMMIT}
            cd ../shop; git init -q; git submodule -q add ../theme; {COMMIT}"
        ))
        .unwrap();
        // So far, the project runs without it.
        assert_says(&checkout.run(UP), &["theme/fonts cannot be uploaded"]);
        let update = "git submodule update --init --recursive";
        git(&format!("{update}; GIT_DIR=$PWD/../fonts/.git {UP}")).unwrap();
        let refusal = git(&format!("git -C theme submodule deinit fonts; {UP}")).unwrap_err();
        assert_says(
            &refusal,
            &[
                "theme/fonts cannot be uploaded",
                update,
                "nothing was changed",
            ],
        );
        assert_eq!(in_web(checkout, "ls /theme/fonts"), "serif");

        checkout.write(
            "theme/logo.png",
            &format!(
                "version https://git-lfs.github.com/spec/v1\noid sha256:{}\nsize 12345\n",
                "0".repeat(64)
            ),
        );
        let refusal = git(&format!("{update}; git -C theme add logo.png; {UP}")).unwrap_err();
        assert_says(&refusal, &["theme/logo.png cannot be uploaded"]);

        let preview = format!(
            "git -C theme rm -qf logo.png; git clone -q ../fonts embedded; git add embedded; {UP} --dry-run"
        );
        assert_says(&checkout.run(&preview), &["embedded cannot be uploaded"]);
        checkout.write("sidecar.yaml", "{hosts: {one: [web]}, include: [embedded]}");
        let output = checkout.run("sidecar up --dry-run");
        assert!(
            output.contains("embedded/serif") && !output.contains("cannot"),
            "{output}"
        );
    });
}

#[test]
fn hook_deploys_the_repository_that_it_names_for_its_work_tree() {
    on_hosts(|_, checkout, [_], _| {
        write_web(checkout, "volumes: ['.:/app:ro']", "");
        checkout.run(&format!(
            "{COMMIT}; git clone -q . ../live; touch added; {COMMIT}
            cd ../live; export GIT_DIR=../shop/.git GIT_WORK_TREE=.; git checkout -qf; {UP}
            sidecar exec web /bin/busybox test -e /app/added </dev/null"
        ));
    });
}
