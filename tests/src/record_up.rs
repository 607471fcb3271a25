//! Records the files and SSH sessions of `sidecar up` in a release: `lab-record-up COMMIT`, with that release in `SIDECAR_BIN`.
//! See `tests/vectors/released/README.md`.
//!
//! The laptop's `ssh` is `lab-record-up --relay DIRECTORY SSH ARGUMENT…`, which writes a file for each session.

use std::{
    fs::{self, File},
    io::{self, BufRead as _, BufReader, Read, Write},
    path::Path,
    process::{Command, Stdio},
    thread,
};

use crate::{
    DockerDaemon, IMAGE, Lab, Laptop, ProjectDirectory, WAIT_TIMEOUT, eventually, project_root,
};

/// Uses every key.
const SETTINGS: &str = "\
name: shop
files: [compose.yaml]
env_files: [production.env]
profiles: [tools]
environment: [RELEASE, UNSET]
include: [assets]
exclude: [notes]
x-front: &front [web, admin]
hosts:
  one: *front
  root@two: [db]
services:
  web: { http: true, ingress: true }
  admin: { direct: true, data: false }
  db: { data: true }
";

fn compose_file() -> String {
    format!(
        "volumes: {{ rows: {{}}, cache: {{}}, seed: {{ external: true }} }}
x-box: &box {{ image: {IMAGE}, stop_signal: SIGKILL }}
services:
  web:
    <<: *box
    image: lab/web:${{RELEASE}}
    command: /bin/busybox sh /start
    volumes: ['./start:/start:ro', 'cache:/cache:ro']
    ports: ['8080:80']
    depends_on: {{ migrate: {{ condition: service_completed_successfully }} }}
  migrate: {{ <<: *box, command: /bin/busybox true, depends_on: [db] }}
  admin: {{ <<: *box, profiles: [tools], volumes: ['cache:/cache'] }}
  db: {{ <<: *box, environment: [PGDATA=/data/pg], volumes: ['rows:/data', 'seed:/seed:ro'] }}
"
    )
}

/// Runs the command line of `lab-record-up`.
///
/// # Errors
/// If it is invalid, or a session cannot be relayed.
pub fn main() -> io::Result<()> {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    match arguments.as_slice() {
        [flag, directory, ssh @ ..] if flag == "--relay" => relay(Path::new(directory), ssh),
        [commit] => record(&project_root().join("tests/vectors/released").join(commit)),
        _ => Err(io::Error::other("usage: lab-record-up COMMIT")),
    }
}

fn record(result: &Path) -> io::Result<()> {
    let lab = Lab::new(&["one", "two", "laptop"]);
    let daemons = [0, 1].map(|host| DockerDaemon::start(&lab, lab.host(host), "page"));
    let agents = [0, 1].map(|host| {
        daemons[host]
            .agent(&lab, host)
            .env_remove("SIDECAR_SEEDS")
            .start()
    });
    let hosts = [0, 1].map(|host| ProjectDirectory::new(&lab, host, &daemons[host], "shop"));
    let mut laptop = Laptop::new(&lab, "shop");
    for (agent, host) in agents.iter().zip(&hosts) {
        eventually("the agent is ready", WAIT_TIMEOUT, || agent.expect_ready());
        laptop.start_ssh_server(host);
        // Before a move, the hosts compare a read-only volume that both have.
        host.run(&format!(
            "docker tag {IMAGE} lab/web:one; docker tag {IMAGE} lab/web:two
            docker run --rm -v seed:/seed {IMAGE} /bin/busybox sh -c 'echo row >/seed/rows'"
        ));
    }
    let (checkout, result, directory) = (&laptop.project, result.display(), lab.dir().display());
    checkout.run(&format!(
        "mv ../ssh ../real-ssh; mkdir -p ../sessions {result}/state {result}/deployed"
    ));
    let itself = std::env::current_exe()?;
    let relay = format!(
        "{} --relay {directory}/laptop/sessions {directory}/laptop/real-ssh",
        itself.display()
    );
    lab.script("laptop/ssh", &format!("#!/bin/sh\nexec {relay} \"$@\"\n"));

    let save_placement = |name: &str| {
        hosts[0].run(&format!(
            "docker volume inspect --format '{{{{json .Labels}}}}' $(docker volume ls -qf name=sidecar-choice) >{result}/{name}"
        ))
    };

    checkout.write("sidecar.yaml", SETTINGS);
    checkout.write("compose.yaml", &compose_file());
    checkout.write("start", "exec /bin/busybox httpd -f -h /www\n");
    checkout.run(&format!(
        "cp sidecar.yaml {result}; echo TAG=1 >production.env; printf '%s\\n' production.env assets >.gitignore
        touch notes obsolete; mkdir assets; echo logo >assets/logo; ln -s start run
        git init -q; git add .; git -c user.name=test -c user.email=test@localhost commit -qm first
        sed -i 's/UNSET/UNSET, DROPPED/' sidecar.yaml; RELEASE=one DROPPED=kept sidecar up --watch 0s
        sidecar up --dry-run --recreate db
        sidecar ps; sidecar logs db; sidecar logs --follow --tail 5 --since 1h --timestamps migrate
        sidecar exec db /bin/busybox sh -c 'echo order >/data/rows' </dev/null"
    ));
    save_placement("up-choice-labels.json");

    // A failed move leaves a copy of the data on the new host. The container changes it, so the next move makes a backup.
    let moved = SETTINGS
        .replace("[db]", "[]")
        .replace("admin]", "admin, db]");
    let broken = compose_file().replace(
        "db: { <<: *box,",
        "db: { <<: *box, command: /bin/busybox sh -c 'echo more >>/data/rows; exit 1',",
    );
    checkout.write("sidecar.yaml", &moved);
    checkout.write("compose.yaml", &broken);
    checkout.run("! RELEASE=one sidecar up --move-data");
    // After a rollback, the host still has both versions of the mounted file, and the variable that is no longer listed.
    // It also remembers the deleted file.
    checkout.run("git checkout .; rm obsolete; echo 'exit 3' >start; ! RELEASE=two sidecar up");
    hosts[0].run(&format!(
        "cd ../sidecar-projects/shop; cp -rH start .sidecar-up {result}/deployed; rm {result}/deployed/.sidecar-up/.gitignore
        cp {directory}/state-one/deploys.json {result}/state"
    ));
    checkout.write("sidecar.yaml", &moved);
    checkout.run("git checkout start; RELEASE=one sidecar up --move-data --watch 0s; sidecar down");
    save_placement("down-choice-labels.json");
    checkout.run(&format!(
        "sidecar down --volumes --yes; cd ../sessions; cat $(ls -rt) >{result}/sessions"
    ));
    Ok(())
}

fn relay(directory: &Path, ssh: &[String]) -> io::Result<()> {
    // A query of the configuration is no session.
    if ssh.iter().any(|argument| argument == "-G") {
        return Command::new(&ssh[0]).args(&ssh[1..]).status().map(drop);
    }
    let path = directory.join(std::process::id().to_string());
    let remote = ssh
        .rsplit(|argument| argument == "--")
        .next()
        .unwrap_or_default();
    fs::write(&path, format!("ssh {}\n", remote.join(" ")))?;
    let mut log = File::options().append(true).open(path)?;
    let mut child = Command::new(&ssh[0])
        .args(&ssh[1..])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    let input = child.stdin.take().expect("it is piped");
    let mut output = BufReader::new(child.stdout.take().expect("it is piped"));

    let input_log = log.try_clone()?;
    thread::spawn(move || relay_frames('>', io::stdin(), input, input_log));
    // `exec` has no greeting.
    if let Some(greeting) = (&mut output)
        .lines()
        .map_while(Result::ok)
        .find(|line| !line.is_empty())
    {
        writeln!(log, "greeting {greeting}")?;
        writeln!(io::stdout(), "{greeting}")?;
    }
    relay_frames('<', output, io::stdout(), log)?;
    std::process::exit(child.wait()?.code().unwrap_or(1))
}

/// Logs each frame before it is passed on, so that an answer follows its request.
fn relay_frames(
    direction: char,
    mut source: impl Read,
    mut sink: impl Write,
    mut log: File,
) -> io::Result<()> {
    let mut head = [0; 5];
    while source.read_exact(&mut head).is_ok() {
        let [kind, length @ ..] = head;
        let mut content = vec![0; u32::from_be_bytes(length) as usize];
        source.read_exact(&mut content)?;
        let text = match kind {
            b'C' => content.iter().map(|byte| format!("{byte:02x}")).collect(),
            _ => String::from_utf8_lossy(&content).into_owned(),
        };
        log.write_all(format!("{direction} {}{text}\n", char::from(kind)).as_bytes())?;
        sink.write_all(&[&head[..], &content].concat())?;
        sink.flush()?;
    }
    Ok(())
}
