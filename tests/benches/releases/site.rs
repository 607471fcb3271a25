//! Hosts with daemons and agents, and the images of the application.

use std::path::{Path, PathBuf};

use blackbox::{Agent, DockerDaemon, Image, Lab, require};

/// Starts a daemon and an agent of a private cluster on each host.
pub(crate) fn start(lab: &Lab) -> (Vec<DockerDaemon>, Vec<Agent>) {
    let daemons = Vec::from_iter(
        lab.hosts()
            .iter()
            .map(|host| DockerDaemon::start(lab, host, "page")),
    );
    let agents = daemons.iter().enumerate().map(|(host, daemon)| {
        let agent = daemon.agent(lab, host).env("SIDECAR_PRIVATE", "true");
        agent
            .env("SIDECAR_GOSSIP_KEY", "c2hvcCBzaG9wIHNob3AgIQ==")
            .start()
    });
    let agents = Vec::from_iter(agents);
    (daemons, agents)
}

/// Imports this machine's nginx, Python and PostgreSQL.
pub(crate) fn import_images(lab: &Lab, daemons: &[DockerDaemon]) {
    let (busybox, accounts) = (
        require("busybox"),
        lab.write("accounts", "root:x:0:0::/:/bin/sh\n"),
    );
    let base = [
        (&*busybox, "bin/sh"),
        (&*accounts, "etc/passwd"),
        (&*accounts, "etc/group"),
    ];
    let nginx = require("nginx");
    let nginx = Image::from_files(
        lab,
        &[
            &base[..],
            &[(&*nginx, "bin/nginx"), (&*accounts, "var/lib/nginx/.keep")],
        ]
        .concat(),
    );
    let python = python_files();
    let python = python
        .iter()
        .map(|path| (&**path, path.to_str().unwrap().trim_start_matches('/')));
    let python = Image::from_files(
        lab,
        &Vec::from_iter(python.chain(base).chain([(&*accounts, "tmp/.keep")])),
    );
    let postgres = Image::postgres(lab);
    for daemon in daemons {
        daemon.import(&nginx, "lab/nginx", &["ENV PATH=/bin", "EXPOSE 80"]);
        daemon.import(&python, "lab/python", &["ENV PATH=/bin:/usr/bin"]);
        daemon.import(
            &postgres,
            "lab/postgres",
            &["EXPOSE 5432", r#"CMD ["/start"]"#],
        );
    }
}

/// Native modules are listed singly, so that their libraries are found.
fn python_files() -> Vec<PathBuf> {
    require("gunicorn");
    let program = Path::new("/usr/bin/python3").canonicalize().unwrap();
    let library = Path::new("/usr/lib").join(program.file_name().unwrap());
    let packages = ["gunicorn", "psycopg2", "pkg_resources"]
        .map(|name| Path::new("/usr/lib/python3/dist-packages").join(name));
    let with_modules = [library.join("lib-dynload"), packages[1].clone()];
    let modules = with_modules.iter().flat_map(|directory| {
        directory
            .read_dir()
            .expect("apt-get install -y python3-psycopg2")
    });
    let modules = modules
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|ending| ending == "so"));
    let directories = packages
        .iter()
        .cloned()
        .chain([library])
        .filter(|path| path.exists());
    directories
        .chain(modules)
        .chain(["/usr/bin/python3".into()])
        .collect()
}
