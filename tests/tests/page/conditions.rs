//! The page against the agent's table of conditions.

use serde_json::json;

use super::Site;

/// Reconnects the page to a scripted cluster with the rows of the table. Only the condition tells the kinds apart.
const SCRIPTED: &str = r#"
    const [rows] = arguments, send = window.fetch;
    const instances = rows.flatMap(([name, , statuses]) => statuses.split(',').map(status => ({
        name, id: name + status, hostname: status === 'Down' ? 'lost' : 'kept', image: 'x:1', version: '1', mode: 'tcp',
        status: ['Down', 'Gone'].includes(status) ? 'Tombstone' : status,
    })));
    const down_instances = instances.filter(it => it.hostname === 'lost').map(it => it.id);
    const documents = {
        instances: { instances }, hosts: { hosts: [{ name: 'lost', state: 'dead', down_instances }] },
        services: { services: rows.map(([name, , , condition]) => ({ name, condition, causes: [{ code: 'later', text: 'a cause' }] })) },
    };
    const hello = new TextEncoder().encode('event: hello\ndata: {"epoch":"table"}\n\n');
    window.fetch = async (path, options) => {
        const name = path.slice('/api/v2/'.length);
        if (name.startsWith('events')) return new Response(new ReadableStream({ start: stream => stream.enqueue(hello) }));
        if (name.startsWith('instances/')) return Response.json({ failure: 'exited' });
        return documents[name] ? Response.json(documents[name]) : send(path, options);
    };
    dispatchEvent(new PageTransitionEvent('pageshow', { persisted: true }));
"#;

pub(super) fn services_are_down_as_the_table_says(site: &Site) {
    let table = include_str!("../../../crates/app/api/tests/vectors/conditions.txt");
    let lines = table.lines().filter(|line| !line.starts_with('#'));
    let rows = Vec::from_iter(lines.map(|line| Vec::from_iter(line.split_whitespace())));
    let having = |condition| {
        let rows = rows.iter().filter(|row| row[3] == condition);
        let mut names = Vec::from_iter(rows.map(|row| row[0]));
        names.sort_unstable();
        names
    };
    site.open_cluster("#overview");
    site.browser.run(SCRIPTED, &[json!(rows)]);
    let [up, degraded, down] = ["up", "degraded", "down"].map(|word| having(word).len());
    site.until_eq(
        "all('[aria-label=Services] .count').map(count => count.textContent).join()",
        format!("{up} healthy,{degraded} degraded,{down} down"),
    );
    site.until_eq(
        "all('.attention li').filter(line => /service is down: a cause/.test(line.textContent)).map(line => line.children[1].textContent)",
        having("down"),
    );
    site.eval("location.hash = '#services'");
    site.until_eq(
        "all('#services .failing').map(row => row.dataset.key)",
        having("down"),
    );
}
