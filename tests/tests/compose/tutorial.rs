//! The commands of `docs/start/compose-tutorial.md`, typed from the page and compared with the output that it shows.

use blackbox::{Block, Laptop, Page, eventually, project_root, require};

use super::{example::start_daemons, up::lone_agents, *};

const WEB_02: usize = 1;
/// Ends a block that hangs. The first release replaces all containers in turn, which takes minutes on a busy machine.
const BLOCK_SECONDS_MAX: u32 = 600;

/// The block that copies the shop is not a `console` block: the test makes the copies.
#[test]
fn commands_print_what_the_tutorial_shows() {
    require("curl");
    let lab = Lab::in_subnet([10, 0, 0], &["web-01", "web-02", "laptop"]);
    let mut daemons: [DockerDaemon; 2] = start_daemons(&lab);
    let _agents = lone_agents(&lab, &daemons);
    let mut laptop = Laptop::new(&lab, "shop");
    let hosts = [0, WEB_02].map(|host| ProjectDirectory::new(&lab, host, &daemons[host], "shop"));
    hosts.iter().for_each(|host| laptop.start_ssh_server(host));
    let shop = &laptop.project;
    for directory in [shop, &hosts[0]] {
        directory.run(&format!(
            "cp -r {}/examples/shop/. .",
            project_root().display()
        ));
    }

    let page = Page::read("docs/start/compose-tutorial.md");
    let after_loss = page.section("## 5. Lose a host")[0].line;
    for block in page.blocks() {
        if block.line == after_loss {
            lab.cut_power(WEB_02);
            daemons[WEB_02].kill();
        }
        if let Some(file) = &block.note.file {
            shop.write(file, &block.text);
        } else if block.note.repeats {
            eventually("the output is that of the page", 2 * WAIT_TIMEOUT, || {
                compare(shop, &block)
            });
        } else if block.language == "console" {
            compare(shop, &block).unwrap_or_else(|difference| panic!("{difference}"));
        }
    }
    assert_eq!(daemons[0].containers(true), [""; 0]);
}

/// Types the commands of a block once.
fn compare(shop: &ProjectDirectory<'_>, block: &Block) -> Check {
    let script = block.script().expect("the block has commands");
    match shop.try_run_within(BLOCK_SECONDS_MAX, &script) {
        Ok(output) if block.matches_output(&output) => Ok(()),
        Ok(output) | Err(output) => Err(format!(
            "line {} shows:\n{}but the commands give:\n{output}",
            block.line, block.text
        )),
    }
}
