//! The policy file, and what it grants by name.
//!
//! ```toml
//! [principals.shop]
//! write = ["orders", "shop.*"]
//! limits = { write_bytes_per_second = "10MB" }
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;

use cli_support::toml_file;
use common::catalog::{API_OUTCOMES, check_name};
use kafka::{Acl, AclGrant, Quota};
use serde::Deserialize;

use super::limits::Limits;
use super::{Direction, Principal};

/// Read by cluster admins, and written by no client.
const AUDIT_STREAM: &str = common::catalog::AUDIT;
/// The gateways' state and staged transactions: read by cluster admins, and changed only by nodes.
const GATEWAY_PREFIX: &str = "__kafka/";
/// No pattern matches these. Snapshots and import positions have the permissions of their stream.
const RESERVED_PREFIXES: [&str; 4] = [GATEWAY_PREFIX, "__snapshot/", "__import/", "__reused/"];

pub(super) struct Policy {
    principals: BTreeMap<String, Arc<Grants>>,
    unlisted: Arc<Grants>,
    joining: Arc<Grants>,
    checksum: u32,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    #[serde(default)]
    principals: BTreeMap<String, Grants>,
    /// The defaults of every principal.
    #[serde(default)]
    limits: Limits,
    may_join: Option<Vec<Pattern>>,
}

/// What one principal may do.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Grants {
    /// Whether the policy names the principal.
    #[serde(skip)]
    pub(super) is_listed: bool,
    pub(super) cluster_admin: bool,
    monitor: bool,
    read: Vec<Pattern>,
    write: Vec<Pattern>,
    admin: Vec<Pattern>,
    cursors: Vec<Pattern>,
    groups: Vec<Pattern>,
    transactional_ids: Vec<Pattern>,
    pub(super) locks: Vec<Pattern>,
    pub(super) keys: Vec<Pattern>,
    pub(super) limits: Limits,
    /// The names under which it may join the cluster.
    #[serde(skip)]
    joins: Vec<Pattern>,
}

/// An exact name, or a prefix followed by `*`.
#[derive(Debug, Deserialize)]
#[serde(try_from = "String")]
pub(super) enum Pattern {
    Exact(String),
    Prefix(String),
}

/// An operation on a stream. `Admin` includes the others, and each includes `Describe`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Operation {
    Describe,
    Read,
    Write,
    Admin,
}

/// What has an owner.
#[derive(Clone, Copy, Debug)]
pub(super) enum Named {
    Cursor,
    Group,
    TransactionalId,
    Stream,
    /// For the state of its producers.
    WrittenStream,
}

impl Policy {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let file: File = toml_file::parse(text)?;
        if file.principals.is_empty() {
            return Err("it has no [principals.NAME] table, so it would refuse everyone".to_owned());
        }
        let mut principals = BTreeMap::new();
        for (name, grants) in file.principals {
            if name.is_empty() || name.contains('*') {
                return Err(format!("principal {name:?} must be one common name or SASL user"));
            }
            grants.check().map_err(|why| format!("principal {name:?}: {why}"))?;
            let limits = grants.limits.or(file.limits);
            principals.insert(name, Arc::new(Grants { is_listed: true, limits, ..grants }));
        }
        let joins = file.may_join.unwrap_or_else(|| vec![Pattern::Prefix(String::new())]);
        Ok(Self {
            principals,
            unlisted: Arc::new(Grants { limits: file.limits, ..Grants::default() }),
            joining: Arc::new(Grants { joins, ..Grants::default() }),
            checksum: crc32c::crc32c(text.as_bytes()),
        })
    }

    /// A name that the policy lacks gets nothing, not even what anonymous clients get.
    pub(super) fn grants(&self, principal: &Principal) -> Arc<Grants> {
        match principal {
            Principal::Node => {
                Arc::new(Grants { is_listed: true, cluster_admin: true, ..Grants::default() })
            }
            Principal::Joining => self.joining.clone(),
            _ => self.principals.get(principal.name()).unwrap_or(&self.unlisted).clone(),
        }
    }

    /// The principal with the most exact grant for a name; the last by name among equals.
    pub(super) fn owner(&self, named: Named, name: &str) -> Option<&str> {
        let exactness = |pattern: &Pattern| match pattern {
            Pattern::Exact(exact) => (name == exact).then_some(usize::MAX),
            Pattern::Prefix(prefix) => name.starts_with(prefix).then_some(prefix.len()),
        };
        let matching = self.principals.iter().filter_map(|(principal, grants)| {
            let (patterns, others): (_, &[_]) = match named {
                Named::Cursor => (&grants.cursors, &[]),
                Named::Group => (&grants.groups, &[]),
                Named::TransactionalId => (&grants.transactional_ids, &[]),
                Named::Stream => (&grants.admin, &[]),
                Named::WrittenStream => (&grants.write, &grants.admin),
            };
            Some((patterns.iter().chain(others).filter_map(exactness).max()?, principal.as_str()))
        });
        matching.max().map(|(_, principal)| principal)
    }

    pub(super) fn acls(&self, viewer: &Principal) -> Vec<Acl> {
        self.shown_to(viewer).flat_map(|(name, grants)| grants.acls(name)).collect()
    }

    pub(super) fn quotas(&self, viewer: &Principal) -> Vec<Quota> {
        self.shown_to(viewer)
            .map(|(name, of)| {
                Quota::new(
                    name.clone(),
                    of.limits.rate(Direction::Write),
                    of.limits.rate(Direction::Read),
                )
            })
            .collect()
    }

    /// A principal sees its own entry, and a cluster admin everyone's.
    fn shown_to(&self, viewer: &Principal) -> impl Iterator<Item = (&String, &Arc<Grants>)> {
        let own = self.grants(viewer);
        self.principals.iter().filter(move |(_, of)| own.cluster_admin || Arc::ptr_eq(of, &own))
    }

    /// A principal that must authenticate.
    pub(super) fn first_named(&self) -> Option<&str> {
        self.principals.keys().map(String::as_str).find(|name| *name != Principal::Anonymous.name())
    }

    pub(super) fn principal_count(&self) -> usize {
        self.principals.len()
    }

    pub(super) const fn checksum(&self) -> u32 {
        self.checksum
    }
}

impl Grants {
    pub(super) fn allows(&self, operation: Operation, stream: &str) -> bool {
        use Operation::{Admin, Describe, Read, Write};
        let granted = |patterns: &[Pattern]| !is_reserved(stream) && any_matches(patterns, stream);
        match operation {
            Write if stream == AUDIT_STREAM => false,
            Write | Admin if stream.starts_with(GATEWAY_PREFIX) => false,
            _ if self.cluster_admin || granted(&self.admin) => true,
            Describe => self.monitor || granted(&self.read) || granted(&self.write),
            Read => granted(&self.read),
            Write => granted(&self.write),
            Admin => false,
        }
    }

    pub(crate) fn reads(&self, stream: &str) -> bool {
        self.allows(Operation::Read, stream)
    }

    /// Whether it may read every stream, present or future, whose name starts with `prefix`.
    pub(super) fn reads_prefix(&self, prefix: &str) -> bool {
        let covers =
            |pattern: &Pattern| matches!(pattern, Pattern::Prefix(of) if prefix.starts_with(of));
        self.cluster_admin || self.read.iter().chain(&self.admin).any(covers)
    }

    /// Whether it may see the status, the metrics, and the sizes of all streams and groups.
    pub(super) const fn monitors(&self) -> bool {
        self.monitor || self.cluster_admin
    }

    /// Whether it may see a stream's offsets and size.
    pub(crate) fn describes(&self, stream: &str) -> bool {
        self.allows(Operation::Describe, stream)
    }

    /// Whether it may see a Kafka group's members and lag.
    pub(crate) fn describes_group(&self, name: &str) -> bool {
        self.monitors() || self.uses_group(name)
    }

    /// Whether it may commit anything at all.
    pub(super) fn commits(&self) -> bool {
        self.writes() || [&self.cursors, &self.locks, &self.keys].iter().any(|all| !all.is_empty())
    }

    /// Whether it may write some stream.
    pub(super) const fn writes(&self) -> bool {
        self.cluster_admin || !self.write.is_empty() || !self.admin.is_empty()
    }

    pub(super) fn uses_cursor(&self, name: &str) -> bool {
        self.cluster_admin || any_matches(&self.cursors, name)
    }

    pub(super) fn uses_group(&self, name: &str) -> bool {
        self.cluster_admin || any_matches(&self.groups, name)
    }

    pub(super) fn uses_transactional_id(&self, id: &str) -> bool {
        self.cluster_admin || any_matches(&self.transactional_ids, id)
    }

    pub(super) fn joins_as(&self, tls_name: &str) -> bool {
        any_matches(&self.joins, tls_name)
    }

    fn acls(&self, principal: &str) -> Vec<Acl> {
        use AclGrant::*;
        let acl = |grant, pattern: &str| Acl::new(principal.to_owned(), grant, pattern.to_owned());
        if self.cluster_admin {
            return [AdminCluster, AdminTopic, UseGroup, UseTransactionalId]
                .map(|grant| acl(grant, "*"))
                .into();
        }
        let lists = [
            (ReadTopic, &self.read),
            (WriteTopic, &self.write),
            (AdminTopic, &self.admin),
            (UseGroup, &self.groups),
            (UseTransactionalId, &self.transactional_ids),
        ];
        let named = lists.into_iter().flat_map(|(grant, patterns)| {
            patterns.iter().map(move |pattern| match pattern {
                Pattern::Exact(name) => acl(grant, name),
                Pattern::Prefix(prefix) => acl(grant, &format!("{prefix}*")),
            })
        });
        // Every listed principal has `Permission::DescribeBroker`.
        named.chain([acl(DescribeCluster, "*")]).collect()
    }

    /// Refuses patterns that can never match.
    fn check(&self) -> Result<(), String> {
        let lists = [
            ("read", &self.read),
            ("write", &self.write),
            ("admin", &self.admin),
            ("cursors", &self.cursors),
        ];
        for (key, patterns) in lists {
            for Pattern::Exact(text) | Pattern::Prefix(text) in patterns {
                if !text.is_empty() {
                    check_name(text).map_err(|refusal| format!("{key}: {}", refusal.detail))?;
                }
            }
            let is_in_vain = |pattern: &&Pattern| match pattern {
                Pattern::Exact(name) => is_reserved(name),
                Pattern::Prefix(prefix) => has_reserved_prefix(prefix),
            };
            if let Some(Pattern::Exact(text) | Pattern::Prefix(text)) =
                patterns.iter().filter(|_| key != "cursors").find(is_in_vain)
            {
                return Err(format!("{key}: {text:?} is reserved and cannot be granted by name"));
            }
        }
        Ok(())
    }
}

impl TryFrom<String> for Pattern {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let prefix = text.strip_suffix('*');
        if text.is_empty() || prefix.unwrap_or(&text).contains('*') {
            return Err(format!(
                "the pattern {text:?} must be a name, or a prefix followed by one *"
            ));
        }
        Ok(prefix
            .map_or_else(|| Self::Exact(text.clone()), |prefix| Self::Prefix(prefix.to_owned())))
    }
}

impl Operation {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Describe => "describe",
            Self::Read => "read",
            Self::Write => "write",
            Self::Admin => "administer",
        }
    }
}

fn any_matches(patterns: &[Pattern], name: &str) -> bool {
    patterns.iter().any(|pattern| match pattern {
        Pattern::Exact(exact) => name == exact,
        Pattern::Prefix(prefix) => name.starts_with(prefix),
    })
}

pub(super) fn is_reserved(stream: &str) -> bool {
    stream == AUDIT_STREAM || stream == API_OUTCOMES || has_reserved_prefix(stream)
}

fn has_reserved_prefix(name: &str) -> bool {
    RESERVED_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

#[cfg(test)]
pub(super) mod tests {
    use super::Operation::{Admin, Describe, Read, Write};
    use super::*;

    /// The grants of a table with these lines.
    pub(in crate::access) fn grants(lines: &str) -> Arc<Grants> {
        let policy = Policy::parse(&format!("[principals.p]\n{lines}")).unwrap();
        policy.grants(&Principal::Named("p".to_owned()))
    }

    fn allowed(grants: &Grants, stream: &str) -> Vec<Operation> {
        [Describe, Read, Write, Admin].into_iter().filter(|of| grants.allows(*of, stream)).collect()
    }

    #[test]
    fn names_match_exactly_and_prefixes_need_a_star() {
        let grants = grants("read = ['a', 'b.*']\nwrite = ['c']\nadmin = ['d/*']");
        for stream in ["a", "b.", "b.x/1"] {
            assert_eq!(allowed(&grants, stream), [Describe, Read], "{stream}");
        }
        assert_eq!(allowed(&grants, "c"), [Describe, Write]);
        assert_eq!(allowed(&grants, "d/x"), [Describe, Read, Write, Admin]);
        for stream in ["aa", "a/1", "A", "b", "d", ""] {
            assert_eq!(allowed(&grants, stream), [], "{stream}");
        }
    }

    #[test]
    fn no_pattern_reaches_reserved_streams() {
        let (all, admin) = (grants("admin = ['*', '__*']"), grants("cluster_admin = true"));
        for stream in ["__audit", "__kafka/state", "__kafka/staged/0", "__snapshot/x"] {
            assert_eq!(allowed(&all, stream), [], "{stream}");
        }
        assert_eq!(allowed(&all, "__consumer_offsets").len(), 4);
        assert_eq!(allowed(&admin, "__audit"), [Describe, Read, Admin]);
        assert_eq!(allowed(&admin, "__kafka/state"), [Describe, Read]);
        assert_eq!(allowed(&grants("monitor = true"), "x"), [Describe]);
    }

    #[test]
    fn an_unlisted_name_does_not_get_the_anonymous_grants() {
        let policy = Policy::parse("[principals.anonymous]\nread = ['*']").unwrap();
        assert!(policy.grants(&Principal::Anonymous).allows(Read, "a"));
        for name in ["other", "node", ""] {
            let grants = policy.grants(&Principal::Named(name.to_owned()));
            assert!(!grants.is_listed && allowed(&grants, "a").is_empty(), "{name}");
        }
        assert_eq!(policy.first_named(), None);
    }

    #[test]
    fn a_principal_sees_its_rates_as_quotas() {
        let policy =
            Policy::parse("limits.read_bytes_per_second = 7\n[principals]\na = {}\nb = {}")
                .unwrap();
        assert_eq!(
            policy.quotas(&Principal::Named("a".into())),
            [Quota::new("a".into(), None, Some(7))]
        );
    }

    #[test]
    fn only_a_cluster_admin_sees_the_acls_of_others() {
        let text = "[principals]\na = { read = ['t*'], groups = ['g'] }\nb.cluster_admin = true";
        let acls = |name: &str| Policy::parse(text).unwrap().acls(&Principal::Named(name.into()));
        let own = [
            (AclGrant::ReadTopic, "t*"),
            (AclGrant::UseGroup, "g"),
            (AclGrant::DescribeCluster, "*"),
        ];
        assert_eq!(acls("a"), own.map(|(grant, of)| Acl::new("a".into(), grant, of.into())));
        assert_eq!([acls("b").len(), acls("unlisted").len()], [7, 0]);
    }

    #[test]
    fn mistakes_are_refused_by_name() {
        for (text, expected) in [
            ("", "no [principals.NAME]"),
            ("[principal.a]", "line 1: unknown field `principal`"),
            ("[principals.a]\nreads = []", "line 2: unknown field `reads`"),
            ("[principals.a]\nis_listed = true", "unknown field `is_listed`"),
            ("[principals.a]\nread = 'x'", "line 2: invalid type"),
            ("[principals.a]\nread = ['a*b']", "\"a*b\" must be a name"),
            ("[principals.a]\nread = ['']", "\"\" must be a name"),
            ("[principals.a]\nwrite = ['a b']", "principal \"a\": write: name \"a b\""),
            ("[principals.a]\nread = ['__audit']", "\"__audit\" is reserved"),
            ("[principals.a]\nadmin = ['__kafka/*']", "\"__kafka/\" is reserved"),
            ("[limits]\nread_bytes_per_second = '1MB/s'", "line 2: the rate \"1MB/s\" must be"),
            ("[limits]\nwrite_bytes_per_second = 0", "line 2: the rate 0 must be"),
            ("[principals.a]\nlimits.connections = 1", "line 2: unknown field `connections`"),
            ("[principals.'*']", "one common name"),
            ("[principals.a]\n[principals.a]", "line 2"),
        ] {
            let error = Policy::parse(text).err().unwrap_or_default();
            assert!(error.contains(expected), "{text:?}: {error}");
        }
    }

    #[test]
    fn a_byte_order_mark_and_crlf_are_accepted() {
        let policy = Policy::parse("\u{feff}[principals.\"Zoë A\"]\r\nread = ['a']\r\n").unwrap();
        assert!(policy.grants(&Principal::Named("Zoë A".to_owned())).allows(Read, "a"));
    }
}
