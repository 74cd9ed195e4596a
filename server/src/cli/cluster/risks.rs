//! What draining or removing a node costs the cluster, judged from `cluster describe`.

use serde_json::Value;

use super::survey::names;

/// Warnings about `node` leaving. The leader refuses only what cannot work at all.
pub(super) fn of_leaving(cluster: &Value, node: &str) -> Vec<String> {
    let (plan, members) = (&cluster["plan"], &cluster["members"]);
    let (present, absent) = (names(&plan["log_servers"]), names(&plan["absent"]));
    let leaving = [names(&members["drained"]), names(&members["removed"]), vec![node]].concat();
    let answering = cluster["nodes"].as_array().into_iter().flatten();
    let answering = answering.filter(|of| of["state"] != "unreachable");
    let staying: Vec<&str> = answering
        .filter_map(|of| of["node"].as_str())
        .filter(|name| !leaving.contains(name))
        .collect();

    let mut warnings = Vec::new();
    if present.contains(&node) || absent.contains(&node) {
        let replacements = || members["heirs"].as_array().into_iter().flatten();
        let is_standby = |name: &&str| {
            let is_used = replacements()
                .any(|replacement| replacement["node"] == *name || replacement["seat"] == *name);
            !present.contains(name) && !absent.contains(name) && !is_used
        };
        let has_replacement = replacements().any(|replacement| replacement["seat"] == node);
        if !has_replacement && !staying.iter().any(is_standby) {
            warnings.push(format!(
                "no standby can take the streams of {node}, so its data is still needed; join a \
                 node, or run `millrace cluster configure --remove-log-server {node}`"
            ));
        }
        let others: Vec<&str> = absent.iter().copied().filter(|name| *name != node).collect();
        if !others.is_empty() {
            let others = others.join(", ");
            warnings.push(format!(
                "{node} may hold the last replica of some streams, since {others} is absent; keep it \
                 running until it is replaced"
            ));
        }
    }
    let candidates = names(&cluster["candidates"]);
    let left: Vec<&&str> = candidates.iter().filter(|name| staying.contains(name)).collect();
    if let [last] = left[..]
        && candidates.contains(&node)
    {
        warnings.push(format!(
            "{last} becomes the only live leader candidate: if it fails, the cluster stops"
        ));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn cluster(absent: &[&str], standby_state: &str) -> Value {
        let present: Vec<_> =
            ["n1", "n2", "n3"].into_iter().filter(|n| !absent.contains(n)).collect();
        let state = |node| if absent.contains(&node) { "unreachable" } else { "serving" };
        let mut nodes = ["n1", "n2", "n3"].map(|n| json!({"node": n, "state": state(n)})).to_vec();
        nodes.push(json!({"node": "n4", "state": standby_state}));
        json!({
            "plan": {"log_servers": present, "absent": absent},
            "candidates": ["n1", "n2", "n3"],
            "nodes": nodes,
        })
    }

    #[test]
    fn each_risk_has_a_warning_and_a_safe_removal_has_none() {
        assert_eq!(of_leaving(&cluster(&[], "serving"), "n1"), [""; 0]);
        assert_eq!(of_leaving(&cluster(&["n2"], "serving"), "n4"), [""; 0]);
        let warnings = of_leaving(&cluster(&["n2"], "unreachable"), "n1");
        let expected = ["no standby", "last replica", "n3 becomes the only live leader"];
        assert_eq!(warnings.len(), expected.len(), "{warnings:?}");
        for (warning, part) in warnings.iter().zip(expected) {
            assert!(warning.contains(part), "{warning}");
        }
    }
}
