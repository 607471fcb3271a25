//! Secrets reach their containers, but no output and no image.

use super::*;

#[test]
fn failed_release_prints_no_secret_and_forgets_none() {
    on_hosts(|_, checkout, [one], _| {
        one.use_stable_compose();
        let release = |variable: &str, script: &str| {
            checkout.write(
                "sidecar.yaml",
                &format!("{{hosts: {{one: [web]}}, environment: [{variable}]}}"),
            );
            checkout.write(
                "compose.yaml",
                &format!(
                    "services:
  web:
    image: {IMAGE}
    command: [/bin/busybox, sh, -c, '{script}']
    stop_signal: SIGKILL
    environment: [OLD, NEW]
    secrets: [file, variable]
    configs: [motd]
secrets: {{file: {{file: ./key}}, variable: {{environment: SALT}}}}
configs: {{motd: {{content: welcome}}}}"
                ),
            );
        };
        checkout.write("key", "hidden-line-1\nhidden-line-2\n");
        checkout.write(".env", "SALT=hidden-salt");
        release("OLD", "httpd -f");
        checkout.run(&format!("OLD=hidden-old {UP}"));
        release(
            "NEW",
            "echo old=$$OLD new=$$NEW; cat /run/secrets/* /motd; exit 1",
        );
        let failure = checkout
            .try_run(&format!("NEW=hidden-new {UP}"))
            .unwrap_err();
        assert_says(&failure, &["old= new=***", "***welcome"]);
        assert!(!failure.contains("hidden"), "{failure}");

        release("OLD", "httpd -f");
        checkout.run(UP);
        assert_eq!(in_web(checkout, "echo $OLD $NEW"), "hidden-old");
        one.try_run("grep -r hidden-new ../sidecar-projects")
            .unwrap_err();
    });
}

#[test]
fn build_gets_no_stored_variable_and_prints_no_part_of_a_password() {
    on_hosts(|_, checkout, [one], _| {
        checkout.write(
            "sidecar.yaml",
            "{hosts: {one: [web]}, environment: [API_KEY]}",
        );
        checkout.write(
            "compose.yaml",
            "services: {web: {build: ., stop_signal: SIGKILL, environment: [API_KEY, PASSWORD]}}",
        );
        checkout.write("Dockerfile", &format!("FROM {IMAGE}\nCOPY . /app\n"));
        checkout.write(".dockerignore", ".env");
        checkout.write(".env", "PASSWORD=abc$XYZ");
        let output = checkout.run(&format!("API_KEY=hunter22 {UP}"))
            + &one.run("cd ../sidecar-projects/shop; touch hotfix; sidecar deploy --watch 0s");
        assert_says(
            &output,
            &["an env file refers to a variable that is not set"],
        );
        assert!(!output.contains("XYZ"), "{output}");
        assert_eq!(
            in_web(checkout, "echo $API_KEY $(ls -A /app)"),
            "hunter22 .dockerignore Dockerfile compose.yaml hotfix"
        );
    });
}

#[test]
fn service_that_mounts_the_project_cannot_read_the_stored_variables() {
    on_hosts(|_, checkout, [one], _| {
        checkout.write("sidecar.yaml", "{hosts: {one: [web]}, environment: [KEY]}");
        let deploy = |program: &Path, number: u8, variables: &str| {
            [checkout, one]
                .iter()
                .for_each(|machine| machine.install(program));
            write_web(
                checkout,
                &format!("volumes: ['.:/site:ro'], environment: [KEY, N={number}]"),
                "",
            );
            checkout.run(&format!("{variables} {UP}"));
            assert_eq!(in_web(checkout, "echo $KEY"), "hidden-key");
            in_web(
                checkout,
                "/bin/busybox grep -rls hidden-key /site /site/.sidecar-up/ || :",
            )
        };
        let released = Release::of("0.9.0").program();
        assert_says(
            &deploy(&released, 1, "KEY=hidden-key"),
            &["/site/.sidecar-up/"],
        );
        assert_eq!(deploy(&sidecar(), 2, ""), "");
        assert_eq!(deploy(&released, 3, ""), "");
    });
}

/// A stand-in has the labels of its service, which the override file holds.
#[test]
fn service_that_mounts_the_project_cannot_read_a_secret_in_a_label() {
    on_hosts(|_, checkout, [one, two], _| {
        checkout.write(
            "sidecar.yaml",
            "{hosts: {one: [web], two: [api]}, environment: [KEY]}",
        );
        let deploy = |program: &Path, number: u8, label: &str| {
            for machine in [checkout, one, two] {
                machine.install(program);
            }
            let server = format!("image: '{IMAGE}', stop_signal: SIGKILL, expose: [80]");
            checkout.write(
                "compose.yaml",
                &format!(
                    "services:
  web: {{{server}, volumes: ['.:/site:ro'], environment: [N={number}]}}
  api: {{{server}, labels: {{users: '{label}'}}}}"
                ),
            );
            checkout.run(&format!("KEY='\"$apr1$hidden' {UP}"));
            // Plain Compose reads the override file.
            let seen = one.run("cd ../sidecar-projects/shop; docker compose config api");
            assert_says(&seen, &["stand-in"]);
            assert_eq!(seen.contains("hidden"), label.contains("KEY"), "{seen}");
            in_web(checkout, "/bin/busybox grep -ls hidden /site/*.yaml || :")
        };
        let released = Release::of("0.9.0").program();
        let leak = "/site/compose.override.yaml";
        assert_eq!(deploy(&released, 1, "a:$KEY"), leak);
        // Nothing but the program has changed.
        assert_eq!(deploy(&sidecar(), 1, "a:$KEY"), "");
        assert_eq!(deploy(&released, 3, "a:$KEY"), leak);
        assert_eq!(deploy(&sidecar(), 4, "a:$KEY"), "");
        assert_says(&checkout.run(UP), &["up to date"]);
        let without_link = "cd ../sidecar-projects/shop; mv .sidecar-up link; \
                            docker compose config api; mv link .sidecar-up";
        assert_says(&one.run(without_link), &["stand-in"]);

        // Without a secret, a container that runs Compose can read the file again.
        deploy(&sidecar(), 5, "none");
        assert_says(
            &in_web(checkout, "cat /site/compose.override.yaml"),
            &["api"],
        );
        let mode = one.run("stat -c %a ../sidecar-projects/shop/compose.override.yaml");
        assert_eq!(mode, "600");
        one.try_run("ls ../sidecar-projects/shop/.sidecar-up/*.yaml")
            .unwrap_err();
    });
}

#[test]
fn new_host_without_a_required_variable_is_named_once() {
    on_hosts(|_, checkout, [_, _], _| {
        write_web(
            checkout,
            "environment: ['KEY=${KEY:?}', 'SAME=${KEY:?}', 'OTHER=${OTHER:-}']",
            "",
        );
        let place = |two: &str| {
            let hosts = format!("{{one: [web], {two}}}");
            checkout.write(
                "sidecar.yaml",
                &format!("{{hosts: {hosts}, environment: [KEY, OTHER]}}"),
            );
        };
        place("");
        checkout.run(&format!("KEY=1 {UP}"));
        place("two: [web]");
        let refusal = checkout.try_run(UP).unwrap_err();
        let errors = Vec::from_iter(refusal.lines().filter(|line| line.starts_with('✗')));
        assert_eq!(errors.len(), 1, "{refusal}");
        assert_says(
            errors[0],
            &["✗ two", "requires KEY, which", "export KEY, and"],
        );
        checkout.run(&format!("KEY=1 {UP}"));
    });
}
