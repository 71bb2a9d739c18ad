//! Conditional requests as RFC 9110, section 13, defines them. The entity tag of an entry is its revision in quotes.

use axum::http::{HeaderMap, HeaderName, HeaderValue, header};

use super::problem::Problem;
use crate::operations::state::IMPOSSIBLE_REVISION;

/// The revision that stands for a key or schedule that does not exist.
pub const ABSENT_REVISION: u64 = 0;

/// Returns the `ETag` header value for a revision.
pub fn etag(revision: u64) -> HeaderValue {
    HeaderValue::try_from(format!("\"{revision}\"")).expect("digits and quotes are visible characters")
}

/// The value of `If-Match` or `If-None-Match`.
#[derive(Debug, PartialEq)]
enum EntityTags {
    /// The value `*`, which matches any entry that exists.
    Any,
    /// The revisions in the header's list of entity tags. Tags that can never match a revision are omitted.
    Revisions(Vec<u64>),
}

impl EntityTags {
    /// Parses all occurrences of the header `name`, or returns `None` if it is absent. Weak tags count only in
    /// `If-None-Match`.
    fn of(headers: &HeaderMap, name: HeaderName) -> Result<Option<Self>, Problem> {
        let lines: Vec<_> =
            headers.get_all(&name).iter().map(|line| String::from_utf8_lossy(line.as_bytes())).collect();
        if lines.is_empty() {
            return Ok(None);
        }
        let text = lines.join(",");
        if text == "*" {
            return Ok(Some(Self::Any));
        }

        let invalid = || {
            Problem::invalid(format!(
                "the {name} header is invalid: expected * or entity tags with their quotes, such as \"4711\""
            ))
        };
        let separators = [',', ' ', '\t'];
        let mut revisions = Vec::new();
        // An empty header is usually an unset variable, which must not turn into a write without a condition.
        let mut rest = Some(text.trim_start_matches(separators)).filter(|rest| !rest.is_empty()).ok_or_else(invalid)?;
        while !rest.is_empty() {
            let weak = rest.strip_prefix("W/");
            let quoted = weak.unwrap_or(rest).strip_prefix('"');
            let (tag, tail) = quoted.and_then(|quoted| quoted.split_once('"')).ok_or_else(invalid)?;
            if weak.is_none() || name == header::IF_NONE_MATCH {
                revisions.extend(tag.parse::<u64>().ok().filter(|revision| revision.to_string() == tag));
            }
            rest = tail.trim_start_matches(separators);
        }
        Ok(Some(Self::Revisions(revisions)))
    }

    fn matches(&self, revision: u64) -> bool {
        match self {
            _ if revision == ABSENT_REVISION => false,
            Self::Any => true,
            Self::Revisions(revisions) => revisions.contains(&revision),
        }
    }
}

/// The `If-Match` and `If-None-Match` headers of a request.
#[derive(Debug)]
pub struct Preconditions {
    if_match: Option<EntityTags>,
    if_none_match: Option<EntityTags>,
}

impl Preconditions {
    /// Parses the `If-Match` and `If-None-Match` headers.
    pub fn of(headers: &HeaderMap) -> Result<Self, Problem> {
        Ok(Self {
            if_match: EntityTags::of(headers, header::IF_MATCH)?,
            if_none_match: EntityTags::of(headers, header::IF_NONE_MATCH)?,
        })
    }

    /// Returns whether `revision` satisfies `If-Match`. An absent header is satisfied.
    pub fn satisfies_if_match(&self, revision: u64) -> bool {
        self.if_match.as_ref().is_none_or(|tags| tags.matches(revision))
    }

    /// Returns whether `revision` satisfies both `If-Match` and `If-None-Match`. An absent header is satisfied.
    pub fn are_met_by(&self, revision: u64) -> bool {
        self.satisfies_if_match(revision) && !self.if_none_match.as_ref().is_some_and(|tags| tags.matches(revision))
    }

    /// Returns the revision that a conditional write should expect the key or schedule to have on its first attempt.
    /// `None` if the request has neither `If-Match` nor `If-None-Match`.
    pub fn initial_revision(&self) -> Option<u64> {
        match &self.if_match {
            None => self.if_none_match.as_ref().map(|_| ABSENT_REVISION),
            Some(EntityTags::Any) => Some(IMPOSSIBLE_REVISION),
            Some(EntityTags::Revisions(revisions)) => Some(
                revisions.iter().copied().find(|revision| self.are_met_by(*revision)).unwrap_or(IMPOSSIBLE_REVISION),
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn conditions(lines: &[(&'static str, &'static str)]) -> Result<Preconditions, Problem> {
        let lines = lines.iter().map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)));
        Preconditions::of(&lines.collect())
    }

    /// The revisions, of an absent entry and of two others, for which the headers hold.
    fn accepted(lines: &[(&'static str, &'static str)]) -> Vec<u64> {
        let conditions = conditions(lines).unwrap();
        [ABSENT_REVISION, 7, 8].into_iter().filter(|revision| conditions.are_met_by(*revision)).collect()
    }

    #[test]
    fn if_match_compares_strongly_and_needs_an_entry() {
        assert_eq!(accepted(&[]), [ABSENT_REVISION, 7, 8]);
        assert_eq!(accepted(&[("if-match", "*")]), [7, 8]);
        assert_eq!(accepted(&[("if-match", r#""a,b" , "7","#)]), [7]);
        assert_eq!(accepted(&[("if-match", r#""7""#), ("if-match", r#""8""#)]), [7, 8]);
        assert!(accepted(&[("if-match", r#"W/"7", "08", "+8", "0""#)]).is_empty());
    }

    #[test]
    fn if_none_match_compares_weakly() {
        assert_eq!(accepted(&[("if-none-match", "*")]), [ABSENT_REVISION]);
        assert_eq!(accepted(&[("if-none-match", r#"W/"7", "0""#)]), [ABSENT_REVISION, 8]);
        assert_eq!(accepted(&[("if-match", "*"), ("if-none-match", r#""8""#)]), [7]);
    }

    #[test]
    fn a_malformed_condition_is_not_ignored() {
        for value in ["", ",", "7", r#""7"#, r#"*, "7""#, r#""7" 8"#, r#"w/"7""#] {
            assert!(conditions(&[("if-match", value)]).is_err(), "{value}");
            assert!(conditions(&[("if-none-match", value)]).is_err(), "{value}");
        }
    }
}
