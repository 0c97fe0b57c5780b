//! Matches a request's host and path with the routes (pure).
//!
//! The longest prefix of whole segments selects the route, and the task receives the path as it was sent. Servers differ
//! in how they read a path, so a request must also pass the checks of each restricted route that *some* server could
//! take it for. With an open `/` and a restricted `/admin`:
//!
//! | path | route | checks of `/admin` |
//! | --- | --- | --- |
//! | `/admin/x`, `/%61dmin` | `/admin` | yes |
//! | `/ADMIN`, `//admin`, `/admin;x`, `/admin%2Fx`, `/\admin` | `/` | yes |
//! | `/administrator`, `/projects/team%2Fadmin` | `/` | no |
//! | `/x/../admin`, `/x/..%2Fadmin`, `/x/..;/admin` | refused | |
//!
//! A `..` segment can leave any prefix, so only a host whose sole route is `/` accepts one.

use std::borrow::Cow;
use std::collections::HashMap;

use percent_encoding::percent_decode_str;

use crate::refusal::Refusal;

const SEPARATORS: [char; 2] = ['/', '\\'];

/// Returns the name in `HOST[:PORT]`, in lower case and without a final dot.
pub(crate) fn host_name(authority: &str) -> Result<Cow<'_, str>, Refusal> {
    let name = match authority.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => authority,
    };
    if name.starts_with('[') && name.ends_with(']') {
        return Err(Refusal::NoRoute);
    }
    let name = name.strip_suffix('.').unwrap_or(name);
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_');
    if name.is_empty() || !name.bytes().all(is_valid) {
        Err(Refusal::InvalidHost)
    } else if name.bytes().any(|byte| byte.is_ascii_uppercase()) {
        Ok(name.to_ascii_lowercase().into())
    } else {
        Ok(name.into())
    }
}

/// Removes the segments of `prefix` from a path and query that it matches, however the client has encoded them.
pub(crate) fn strip_prefix<'t>(target: &'t str, prefix: &str) -> Cow<'t, str> {
    let mut ends = target.match_indices(['/', '?']).map(|(index, _)| index);
    let rest = ends
        .nth(prefix.matches('/').count())
        .map_or("", |index| &target[index..]);
    match rest.starts_with('/') {
        true => rest.into(),
        false => format!("/{rest}").into(),
    }
}

/// The routes of one host. Prefixes have no final slash, so that of `/` is empty.
pub(crate) struct PathTable<T> {
    by_prefix: HashMap<String, T>,
    restricted_prefixes: Vec<String>,
    prefix_bytes_max: usize,
}

pub(crate) struct PathMatch<'a, T> {
    pub(crate) route: &'a T,
    /// The restricted routes whose checks apply. They include `route` if it is restricted.
    pub(crate) guards: Vec<&'a T>,
}

impl<T> Default for PathTable<T> {
    fn default() -> Self {
        Self {
            by_prefix: HashMap::new(),
            restricted_prefixes: Vec::new(),
            prefix_bytes_max: 0,
        }
    }
}

impl<T> PathTable<T> {
    pub(crate) fn insert(&mut self, path: &str, route: T, is_restricted: bool) {
        let prefix = path.trim_end_matches('/');
        self.prefix_bytes_max = self.prefix_bytes_max.max(prefix.len());
        self.by_prefix.insert(prefix.to_owned(), route);
        if is_restricted {
            self.restricted_prefixes.push(prefix.to_owned());
        }
    }

    pub(crate) fn find(&self, path: &str) -> Result<PathMatch<'_, T>, Refusal> {
        if !path.starts_with('/') {
            return Err(Refusal::InvalidPath);
        }
        // With `/` as the sole route, the path makes no difference.
        let path = if self.prefix_bytes_max == 0 { "" } else { path };
        let decoded = decode_leniently(path);
        if bare_segments(&decoded).any(|segment| segment == "..") {
            return Err(Refusal::InvalidPath);
        }
        let (_, route) = self
            .longest_prefix(&decode_segments(path))
            .ok_or(Refusal::NoRoute)?;
        Ok(PathMatch {
            route,
            guards: self.guards(path, &decoded),
        })
    }

    fn longest_prefix(&self, mut path: &str) -> Option<(&String, &T)> {
        loop {
            if path.len() <= self.prefix_bytes_max
                && let Some(found) = self.by_prefix.get_key_value(path)
            {
                return Some(found);
            }
            path = path.rsplit_once('/')?.0;
        }
    }

    fn guards(&self, path: &str, decoded: &str) -> Vec<&T> {
        if self.restricted_prefixes.is_empty() {
            return Vec::new();
        }
        // All servers agree on a prefix that is spelled literally, so it overrides the routes above it.
        let literal = self.longest_prefix(path).map_or("", |(prefix, _)| prefix);
        let is_overridden = |prefix: &str| {
            literal
                .strip_prefix(prefix)
                .is_some_and(|rest| rest.starts_with('/'))
        };
        // A URL parser takes the `x` of `//x/admin` for a host, and Tomcat takes that of `/;%2Fx/admin` for a parameter.
        let may_skip = decoded
            .chars()
            .nth(1)
            .is_some_and(|second| SEPARATORS.contains(&second))
            || (decoded.contains(';') && decoded.matches(SEPARATORS).count() > path.matches('/').count());
        let names: Vec<_> = segment_names(decoded).collect();
        let may_match = |prefix: &str| {
            let mut names = names.iter();
            segment_names(prefix).all(|wanted| {
                let is_wanted = |name: &&str| name.eq_ignore_ascii_case(wanted);
                if may_skip {
                    names.any(is_wanted)
                } else {
                    names.next().is_some_and(is_wanted)
                }
            })
        };
        self.restricted_prefixes
            .iter()
            .filter(|prefix| !is_overridden(prefix) && may_match(prefix))
            .map(|prefix| &self.by_prefix[prefix])
            .collect()
    }
}

fn decode(text: &str) -> Cow<'_, str> {
    percent_decode_str(text).decode_utf8_lossy()
}

/// Decodes all but `%2F`, which is part of its segment.
fn decode_segments(path: &str) -> Cow<'_, str> {
    if !path.contains('%') {
        return path.into();
    }
    let segments: Vec<_> = path
        .split('/')
        .map(|segment| decode(segment).replace('/', "%2F"))
        .collect();
    segments.join("/").into()
}

/// Decodes twice, as a task with a proxy of its own may, and folds letters such as `ı` and `ſ` to ASCII.
fn decode_leniently(path: &str) -> Cow<'_, str> {
    if path.is_ascii() && !path.contains('%') {
        return path.into();
    }
    decode(&decode(path))
        .replace('İ', "i")
        .to_lowercase()
        .to_uppercase()
        .into()
}

/// Returns the segments without parameters, padding, and anything after a character that can end a path.
fn bare_segments(decoded: &str) -> impl Iterator<Item = &str> {
    decoded
        .split(SEPARATORS)
        .filter_map(|segment| segment.split([';', '?', '#', '\0']).next())
        .map(str::trim)
}

/// Returns the segments that name something. Some file systems ignore a name's final dots and spaces.
fn segment_names(decoded: &str) -> impl Iterator<Item = &str> {
    bare_segments(decoded)
        .map(|segment| segment.trim_end_matches(['.', ' ']))
        .filter(|name| !name.is_empty())
}

#[cfg(test)]
mod tests;
