//! Regular expressions from clients. Matching takes linear time, as with Kafka's RE2/J.

use regex_lite::{Regex, RegexBuilder};

use crate::Gateway;
use crate::error::{Kafka, Result, fail};

const COMPILED_BYTES_MAX: usize = 256 << 10;
/// Matching takes memory for each group in each state.
const GROUPS_MAX: usize = 64;

impl Gateway {
    /// The items whose whole name matches. Pauses, so that a costly pattern does not hold the thread.
    pub(crate) async fn matching<T>(
        &self,
        pattern: &str,
        items: Vec<T>,
        name: impl Fn(&T) -> &str,
    ) -> Result<Vec<T>> {
        let (regex, slice) = (compile(pattern)?, self.config.tick / 20);
        let (mut kept, mut since) = (Vec::new(), self.runtime.now());
        for item in items {
            kept.extend(regex.is_match(name(&item)).then_some(item));
            if self.runtime.now().since(since) > slice {
                self.runtime.sleep(slice).await;
                since = self.runtime.now();
            }
        }
        Ok(kept)
    }
}

fn compile(pattern: &str) -> Result<Regex> {
    let build = |pattern: &str| RegexBuilder::new(pattern).size_limit(COMPILED_BYTES_MAX).build();
    // Alone first, because the group would balance a stray parenthesis.
    let problem = match build(pattern).and_then(|_| build(&format!("^(?:{pattern})$"))) {
        Ok(regex) if regex.captures_len() <= GROUPS_MAX + 1 => return Ok(regex),
        Ok(_) => format!("over {GROUPS_MAX} capture groups"),
        Err(error) => error.to_string(),
    };
    fail(Kafka::InvalidRegularExpression, format!("{problem}: {pattern:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_whole_names_and_are_limited() {
        assert_eq!(
            ["a", "bc", "ab"].map(|name| compile("a|b.").unwrap().is_match(name)),
            [true, true, false]
        );
        for pattern in ["a)(b", "(a{999}){999}", &"(a)".repeat(65)] {
            assert_eq!(compile(pattern).unwrap_err().error, Kafka::InvalidRegularExpression);
        }
    }
}
