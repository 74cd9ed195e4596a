//! What draining or removing a node costs the cluster, judged from `cluster describe`.

use common::internal::{Feature, FeatureLevel};
use status::{Leadership, Plan};

/// Warnings about `node` leaving. The leader refuses only what cannot work at all.
pub(super) fn of_leaving(
    plan: &Plan,
    leader: &Leadership,
    level: FeatureLevel,
    reachable: &[&str],
    node: &str,
) -> Vec<String> {
    let members = &leader.members;
    let present = names(&plan.log_servers);
    let absent = names(&plan.absent);
    let leaving = [names(&members.drained), names(&members.removed), vec![node]].concat();
    let staying = Vec::from_iter(reachable.iter().copied().filter(|name| !leaving.contains(name)));

    let mut warnings = Vec::new();
    if present.contains(&node) || absent.contains(&node) {
        let replacements = || members.replacements.iter();
        let is_standby = |name: &&str| {
            let is_used = replacements().any(|replacement| {
                replacement.node == *name
                    || (replacement.seat == *name && !level.has(Feature::NodeReuse))
            });
            !present.contains(name) && !absent.contains(name) && !is_used
        };
        let own = replacements().find(|replacement| replacement.node == node);
        let slot = own.map_or(node, |own| &own.seat);
        let last = replacements().rfind(|replacement| replacement.seat == slot);
        let has_replacement = last.is_some_and(|last| last.node != node);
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
    let candidates = names(&leader.candidates);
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

fn names(nodes: &[String]) -> Vec<&str> {
    nodes.iter().map(String::as_str).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// n1 to n3 are log servers and candidates, and n4 is a standby.
    fn warnings(unreachable: &[&str], leaving: &str) -> Vec<String> {
        let candidates = ["n1", "n2", "n3"].map(String::from).to_vec();
        let (absent, log_servers) =
            candidates.iter().cloned().partition(|node| unreachable.contains(&node.as_str()));
        let plan = Plan { log_servers, absent, ..Plan::default() };
        let mut reachable = vec!["n1", "n2", "n3", "n4"];
        reachable.retain(|node| !unreachable.contains(node));
        let leader = Leadership { candidates, ..Leadership::default() };
        of_leaving(&plan, &leader, FeatureLevel::CURRENT, &reachable, leaving)
    }

    #[test]
    fn a_replaced_node_is_a_standby_from_level_5() {
        let log_servers = ["n1", "n2", "n4"].map(String::from).to_vec();
        let plan = Plan { log_servers, ..Plan::default() };
        let mut leader = Leadership::default();
        let replacement = status::Replacement { node: "n4".into(), seat: "n3".into() };
        leader.members.replacements.push(replacement);
        let count = |level| {
            of_leaving(&plan, &leader, FeatureLevel(level), &["n1", "n2", "n3", "n4"], "n2").len()
        };
        assert_eq!([4, 5].map(count), [1, 0]);
    }

    #[test]
    fn each_risk_has_a_warning_and_a_safe_removal_has_none() {
        assert_eq!(warnings(&[], "n1"), [""; 0]);
        assert_eq!(warnings(&["n2"], "n4"), [""; 0]);
        let warnings = warnings(&["n2", "n4"], "n1");
        let expected = ["no standby", "last replica", "n3 becomes the only live leader"];
        assert_eq!(warnings.len(), expected.len(), "{warnings:?}");
        for (warning, part) in warnings.iter().zip(expected) {
            assert!(warning.contains(part), "{warning}");
        }
    }
}
