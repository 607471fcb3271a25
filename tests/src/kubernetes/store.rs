//! Storage of the scripted API server: objects, and their changes by version.

use std::collections::{BTreeMap, VecDeque};

use serde_json::{Value, json};

/// Maximum length of the watch history.
const CHANGES_MAX: usize = 20_000;

/// One change of one object.
#[derive(Debug, Clone)]
struct Change {
    version: u64,
    plural: &'static str,
    before: Option<Value>,
    after: Option<Value>,
}

/// The objects of a cluster.
#[derive(Debug, Clone)]
pub(super) struct Store {
    objects: BTreeMap<(&'static str, String), Value>,
    changes: VecDeque<Change>,
    pub(super) version: u64,
    /// Changes up to this version are dropped.
    oldest: u64,
}

/// Selection of a list or watch request.
#[derive(Debug, Clone, Default)]
pub(super) struct Selector {
    pub(super) plural: &'static str,
    pub(super) namespace: Option<String>,
    /// `fieldSelector` and `labelSelector`, comma separated.
    pub(super) fields: String,
    pub(super) labels: String,
}

impl Selector {
    fn takes(&self, object: &Value) -> bool {
        let meta = &object["metadata"];
        let namespace = self.namespace.as_deref();
        let field = |path: &str| {
            path.split('.')
                .try_fold(object, |parent, name| parent.get(name))
                .and_then(Value::as_str)
        };
        namespace.is_none_or(|namespace| meta["namespace"] == namespace)
            && holds(&self.fields, field)
            && holds(&self.labels, |name| meta["labels"].get(name)?.as_str())
    }
}

/// Whether all terms `a=b`, `a!=b` and `a` match.
fn holds<'a>(terms: &str, value: impl Fn(&str) -> Option<&'a str>) -> bool {
    terms.split_terminator(',').all(|term| {
        if let Some((name, unwanted)) = term.split_once("!=") {
            value(name) != Some(unwanted)
        } else if let Some((name, wanted)) = term.split_once('=') {
            value(name) == Some(wanted)
        } else {
            value(term).is_some()
        }
    })
}

/// The changes since the requested version are dropped.
#[derive(Debug)]
pub(super) struct Expired;

impl Store {
    pub(super) fn new() -> Self {
        Self {
            objects: BTreeMap::new(),
            changes: VecDeque::new(),
            version: 1000,
            oldest: 1000,
        }
    }

    /// Creates or replaces an object, or deletes it with `None`.
    pub(super) fn set(&mut self, plural: &'static str, key: &str, after: Option<Value>) {
        self.version += 1;
        let version = self.version;
        let after = after.map(|mut object| {
            object["metadata"]["resourceVersion"] = version.to_string().into();
            object
        });
        let key = (plural, key.to_owned());
        let before = match &after {
            Some(object) => self.objects.insert(key, object.clone()),
            None => self.objects.remove(&key),
        };
        self.changes.push_back(Change {
            version,
            plural,
            before,
            after,
        });
        if self.changes.len() > CHANGES_MAX {
            self.changes.pop_front();
            self.oldest = self
                .changes
                .front()
                .map_or(version, |change| change.version - 1);
        }
    }

    pub(super) fn object(&self, plural: &'static str, key: &str) -> Option<&Value> {
        self.objects.get(&(plural, key.to_owned()))
    }

    /// Drops the watch history, as etcd does by compaction.
    pub(super) fn forget(&mut self) {
        self.changes.clear();
        self.oldest = self.version;
    }

    /// A page of a listing: at most `limit` objects after the one in the `continue` token.
    pub(super) fn list(
        &self,
        selector: &Selector,
        limit: Option<usize>,
        token: Option<&str>,
    ) -> Result<Value, Expired> {
        let (version, after) = match token.and_then(|token| token.split_once(':')) {
            Some((version, key)) => (version.parse().map_err(|_| Expired)?, Some(key)),
            None => (self.version, None),
        };
        if version < self.oldest {
            return Err(Expired);
        }
        let objects = self.objects.iter();
        let objects = objects.filter(|((plural, key), object)| {
            let is_next = after.is_none_or(|after| after < key.as_str());
            *plural == selector.plural && is_next && selector.takes(object)
        });
        let limit = limit.unwrap_or(usize::MAX);
        let mut objects = objects.peekable();
        let (mut items, mut last) = (Vec::new(), "");
        while items.len() < limit
            && let Some(((_, key), object)) = objects.next()
        {
            last = key;
            items.push(object.clone());
        }
        let mut meta = json!({ "resourceVersion": version.to_string() });
        if objects.peek().is_some() {
            meta["continue"] = format!("{version}:{last}").into();
        }
        let kind = format!("{}List", kind(selector.plural));
        Ok(json!({ "kind": kind, "apiVersion": "v1", "metadata": meta, "items": items }))
    }

    /// Watch events since a version, and the version after them. There are none since a version that does not exist yet.
    pub(super) fn since(
        &self,
        selector: &Selector,
        version: u64,
    ) -> Result<(Vec<Value>, u64), Expired> {
        if version < self.oldest {
            return Err(Expired);
        }
        let start = self
            .changes
            .partition_point(|change| change.version <= version);
        let changes = self.changes.range(start..);
        let events = changes.filter(|change| change.plural == selector.plural);
        let events = events.filter_map(|change| {
            let taken =
                |state: &Option<Value>| state.clone().filter(|object| selector.takes(object));
            let (kind, mut object) = match (taken(&change.before), taken(&change.after)) {
                (None, Some(after)) => ("ADDED", after),
                (Some(_), Some(after)) => ("MODIFIED", after),
                (Some(before), None) => ("DELETED", before),
                (None, None) => return None,
            };
            object["metadata"]["resourceVersion"] = change.version.to_string().into();
            Some(event(kind, &object))
        });
        Ok((events.collect(), self.version.max(version)))
    }
}

/// The kind of the objects with this plural.
pub(super) fn kind(plural: &str) -> &'static str {
    match plural {
        "pods" => "Pod",
        "services" => "Service",
        _ => "Node",
    }
}

/// A watch event as JSON, with its type first.
pub(super) fn event(kind: &str, object: &Value) -> Value {
    json!({ "type": kind, "object": object })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(node: &str) -> Value {
        json!({ "metadata": { "namespace": "a", "labels": { "x": "1" } }, "spec": { "nodeName": node } })
    }

    fn selector(fields: &str, labels: &str) -> Selector {
        Selector {
            plural: "pods",
            namespace: Some("a".to_owned()),
            fields: fields.to_owned(),
            labels: labels.to_owned(),
        }
    }

    #[test]
    fn watch_reports_additions_changes_and_deletions() {
        let mut store = Store::new();
        let start = store.version;
        store.set("pods", "a/p", Some(pod("")));
        store.set("pods", "a/p", Some(pod("n")));
        store.set("pods", "a/p", Some(pod("n")));
        store.set("services", "a/p", Some(pod("n")));
        store.set("pods", "a/p", None);
        let (events, _) = store
            .since(&selector("spec.nodeName=n", "x,y!=2"), start)
            .unwrap();
        let kinds: Vec<_> = events
            .iter()
            .map(|event| event["type"].as_str().unwrap())
            .collect();
        assert_eq!(kinds, ["ADDED", "MODIFIED", "DELETED"]);
        assert!(
            store
                .since(&selector("", "x=2"), start)
                .unwrap()
                .0
                .is_empty()
        );
        store.forget();
        assert!(store.since(&selector("", ""), start).is_err());
    }

    #[test]
    fn listings_come_in_pages() {
        let mut store = Store::new();
        for number in 0..5 {
            store.set("pods", &format!("a/{number}"), Some(pod("n")));
        }
        let (mut token, mut sizes) = (None, Vec::new());
        loop {
            let page = store
                .list(&selector("", ""), Some(2), token.as_deref())
                .unwrap();
            sizes.push(page["items"].as_array().unwrap().len());
            let Some(next) = page["metadata"]["continue"].as_str() else {
                break;
            };
            token = Some(next.to_owned());
        }
        assert_eq!(sizes, [2, 2, 1]);
        store.forget();
        assert!(
            store
                .list(&selector("", ""), Some(2), Some("1:a/0"))
                .is_err()
        );
    }
}
