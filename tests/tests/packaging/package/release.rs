//! `packaging/release` in a copy of the sources. Stand-ins replace the compiler, the programs of `packaging/tools`, and the scripts
//! `platforms` and `headline`; all packing is real.

use std::{path::Path, process::Command};

use blackbox::{Page, project_root, require};

use crate::fixtures::source::assert_parts;

const MAINTAINER: &str = "Release test <test@example.org>";
/// Parts of the licence texts in every file of a release.
const NOTICES: &str = "The sidecar developers … tokio … Apache License … Rust's standard library";

/// Makes a repository of the sources, small static programs, and the stand-ins. The program for the other architecture
/// differs in the machine of its ELF header.
const PREPARE: &str = r#"
mkdir -p sources/tests/scripts bin library
(cd "$1" && tar -c .cargo .gitignore Cargo.* LICENSE *.md crates docker docs examples packaging \
    tests/Cargo.toml tests/src tests/tests tests/benches) | tar -x -C sources
echo 'int puts(const char *); int main() { return puts("sidecar 1.2.3 (0a1b2c3d)") < 0; }' |
    cc -static -s -x c -o x86_64 - '-Wl,--package-metadata={"glibc":"2.99"}'
cp x86_64 aarch64
[ "$(uname -m)" = x86_64 ] && set -- aarch64 '\267' || set -- x86_64 '\076'
printf "$2" | dd of="$1" bs=1 seek=18 conv=notrunc status=none
for full in x86_64 aarch64; do (cat $full; echo minimal) > minimal-$full; chmod +x minimal-$full; done
cat > sources/packaging/build <<END
#!/bin/sh
[ \$1 != --minimal ] || exec echo $PWD/minimal-\${2%%-*}
if [ "\$CARGO_TARGET_DIR" != first ] && [ -e $PWD/different ]; then echo $PWD/different; else echo $PWD/\${1%%-*}; fi
END
cat > bin/rustc <<END
#!/bin/sh
[ "\$2" = target-libdir ] && echo $PWD/library/\$4 || exec $(command -v rustc) "\$@"
END
printf '#!/bin/sh\n! grep -qsx -- "$2" %s/denied\n' "$PWD" > bin/cargo-deny
printf '#!/bin/sh\n! grep -sx "platform fails" %s/denied\n' "$PWD" > sources/tests/scripts/platforms
cat > sources/tests/scripts/headline <<END
#!/bin/sh
grep -s '^left out: ' $PWD/denied || echo "figures of \$("\$SIDECAR_BIN")"
END
printf '#!/bin/sh\ncat %s/crates.txt\n' "$PWD" > bin/cargo-about
cp sources/packaging/licenses/crates.txt .
cat > bin/cargo-cyclonedx <<END
#!/bin/sh
cargo tree --quiet --workspace --prefix none > crates.list && sort crates.list > crates/sidecar/sidecar.cdx.json
END
cat > bin/cargo-zigbuild <<END
#!/bin/sh
echo Mach-O | install -D /dev/stdin \$CARGO_TARGET_DIR/aarch64-apple-darwin/release/sidecar
END
echo /first >> sources/.gitignore
chmod +x bin/* sources/tests/scripts/*
cd sources
git init --quiet
git config core.compression 0
git config gc.auto 0
git add --all
git -c user.name=test -c user.email=test@localhost -c commit.gpgsign=false commit --quiet --message test
"#;

/// Runs a shell script in a directory, with the stand-ins on the search path. Returns its output.
fn shell(directory: &Path, script: &str) -> Result<String, String> {
    let path = std::env::var("PATH").expect("there is a search path");
    let output = Command::new("sh")
        .args(["-e", "-c", script, "sh"])
        .arg(project_root())
        .current_dir(directory)
        .env("STAND_INS", format!("{}/bin:{path}", directory.display()))
        .env("CARGO_TARGET_DIR", "first")
        .env("CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER", "cc")
        .env("CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_LINKER", "cc")
        .env("COMPRESSION", "none")
        .env("MAINTAINER", MAINTAINER)
        .output()
        .expect("sh can be started");
    let log = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    match output.status.success() {
        true => Ok(log),
        false => Err(log),
    }
}

#[test]
fn release_has_all_files_of_each_available_architecture() {
    for program in ["cc", "git", "readelf", "dpkg"] {
        require(program);
    }
    let directory = tempfile::tempdir().expect("a temporary directory");
    let run = |script: &str| shell(directory.path(), script).unwrap_or_else(|log| panic!("{log}"));
    let release = |variables: &str| {
        let script = format!("PATH=$STAND_INS {variables} sources/packaging/release");
        shell(directory.path(), &script)
    };
    let refuses_with = |variables: &str, reason: &str| {
        let output = release(variables).expect_err(reason);
        assert!(output.contains(reason), "{output}");
    };
    let refuses = |reason: &str| refuses_with("", reason);
    run(PREPARE);

    refuses_with("MAINTAINER=nobody", "expected a name and an email address");
    refuses_with("COMPLETE=yes MAINTAINER=", "left out: the package's");
    run("echo new-crate >> crates.txt");
    refuses("out of date: run packaging/notices");
    run("cp sources/packaging/licenses/crates.txt .");
    run("echo platform fails > denied");
    refuses("platform fails");
    run("echo advisories > denied");
    refuses("set ADVISORIES=no");
    run("echo left out: the figures need root >> denied");
    let output = release("ADVISORIES=no REBUILD=no").expect("a release for this machine");
    for note in ["rustup target add", "ADVISORIES=no", "REBUILD=no"] {
        assert!(output.contains(note), "{output}");
    }
    let is_listed = output.ends_with("left out: the figures need root\n");
    assert!(is_listed, "{output}");
    let first = run("cat sources/dist/SHA256SUMS");
    assert_eq!(first.lines().count(), 5, "{first}");

    run("rm denied; mkdir library/aarch64-unknown-linux-gnu library/x86_64-unknown-linux-gnu");
    run("mkdir library/aarch64-apple-darwin");
    refuses_with("COMPLETE=yes PLATFORMS=no", "left out: the checks of other");
    let output = release("COMPLETE=yes").expect("a complete release");
    assert!(!output.contains("left out"), "{output}");
    assert!(output.contains("figures of sidecar 1.2.3"), "{output}");
    let is_reproduced = first.lines().all(|line| output.contains(line));
    assert!(is_reproduced, "{first}\n{output}");
    for (processor, architecture) in [("x86_64", "amd64"), ("aarch64", "arm64")] {
        let target = format!("sidecar-1.2.3-{processor}-unknown-linux-gnu");
        run(&format!(
            r#"cd sources/dist
            [ "$(dpkg-deb --field sidecar_1.2.3_{architecture}.deb Architecture)" = {architecture} ]
            [ "$(dpkg-deb --field sidecar_1.2.3_{architecture}.deb Maintainer)" = '{MAINTAINER}' ]
            tar -xOf {target}.tar.gz sidecar | cmp - ../../{processor}
            tar -xOf {target}-minimal.tar.gz sidecar | cmp - ../../minimal-{processor}
            tar -xOf sidecar-1.2.3-image-{architecture}.tar --wildcards '*.json' | grep '"{architecture}"'"#
        ));
        let bill = run(&format!("cat sources/dist/{target}.cdx.json"));
        assert_parts(&bill, "(/sidecar/crates/sidecar) … tokio v");
        assert!(!bill.contains("proptest"), "only tests use it: {bill}");
        let copyright = "usr/share/doc/sidecar/copyright";
        for extract in [
            format!("dpkg-deb --fsys-tarfile *_{architecture}.deb | tar -xO ./{copyright}"),
            format!("tar -xOf *-{architecture}.tar --wildcards '*.tar' | tar -xO {copyright}"),
            format!("tar -xOf {target}.tar.gz LICENSE NOTICES"),
            format!("tar -xOf {target}-minimal.tar.gz LICENSE NOTICES"),
        ] {
            let notices = run(&format!("cd sources/dist; {extract}"));
            assert_parts(&notices, NOTICES);
            assert_parts(notices, "Version: 2.99 … GNU LESSER GENERAL PUBLIC LICENSE");
        }
    }

    let notices = run("tar -xOf sources/dist/*-apple-darwin.tar.gz LICENSE NOTICES");
    assert_parts(notices, NOTICES);
    let for_macos = run("tar -xOf sources/dist/sidecar-*-aarch64-apple-darwin.tar.gz sidecar");
    assert_eq!(for_macos, "Mach-O\n");

    run("dpkg-deb --extract sources/dist/*_amd64.deb deb");
    run("mkdir archive; tar -xf sources/dist/*-x86_64-*-gnu.tar.gz -C archive");
    for page in run(r#"find "$PWD/deb" "$PWD/archive" -name '*.md'"#).lines() {
        for (line, target, _) in Page::read(page).links() {
            assert!(target.exists(), "{page}:{line} links {}", target.display());
        }
    }

    // Only the minimal build has a limit.
    run("truncate --size 30000000 x86_64 aarch64");
    run("truncate --size 20000000 minimal-x86_64 minimal-aarch64");
    refuses("has 20000000 bytes, expected at most 19999999");
    run("touch different");
    refuses("differs when it is built in another directory");
    run("touch sources/uncommitted");
    refuses("not committed");
    // A refusal leaves the previous release in place.
    let checked = run("cd sources/dist; sha256sum --check SHA256SUMS");
    assert_eq!(checked.lines().count(), 11, "{checked}");
}
