//! Finds the paths that a Rust file names, and resolves them against the root of its crate.
//!
//! It reads `use` trees, inline paths, `self`, `super`, inline modules and imported names. It does
//! not follow re-exports in other files, and treats every `use` as valid for its whole file.

use std::collections::{BTreeMap, BTreeSet};

type Segments = Vec<String>;

/// Every path inside the crate that `source` may refer to, such as `http::error::internal`.
/// `module` is the file's own module. A path into another crate is also listed as if it were a
/// child of that module.
pub fn named_in(module: &[&str], source: &str) -> BTreeSet<String> {
    let tokens = tokens(source);
    let mut reader = Reader {
        tokens: &tokens,
        at: 0,
        module: module.iter().map(|it| it.to_string()).collect(),
        written: Vec::new(),
        imported: BTreeMap::new(),
    };
    reader.read_block();
    let mut found = BTreeSet::new();
    for (module, path) in &reader.written {
        found.insert(resolve(module, path).join("::"));
        let through = |name: &str| reader.imported.get(name).into_iter().flatten();
        if let Some((first, rest)) = path.split_first()
            && !["crate", "self", "super"].contains(&first.as_str())
        {
            found.extend(through(first).map(|it| [it, rest].concat().join("::")));
            found.extend(through("*").map(|it| [&it[..], path].concat().join("::")));
        }
    }
    found
}

fn resolve(module: &[String], path: &[String]) -> Segments {
    let mut resolved = module.to_vec();
    for segment in path {
        match segment.as_str() {
            "crate" => resolved.clear(),
            "super" => drop(resolved.pop()),
            "self" => {}
            _ => resolved.push(segment.clone()),
        }
    }
    resolved
}

struct Reader<'a> {
    tokens: &'a [&'a str],
    at: usize,
    module: Segments,
    /// Each path as it was written, with the module that it was written in.
    written: Vec<(Segments, Segments)>,
    /// What each imported name stands for. `*` lists the modules of glob imports.
    imported: BTreeMap<String, Vec<Segments>>,
}

impl<'a> Reader<'a> {
    fn peek(&self, ahead: usize) -> &'a str {
        self.tokens.get(self.at + ahead).copied().unwrap_or("")
    }

    fn take(&mut self, token: &str) -> bool {
        let is_next = self.peek(0) == token;
        self.at += usize::from(is_next);
        is_next
    }

    /// Reads up to the end of the file, or up to and including the brace that ends this block.
    fn read_block(&mut self) {
        while self.at < self.tokens.len() && !self.take("}") {
            if self.take("use") {
                self.read_use(Vec::new());
            } else if self.peek(0) == "mod" && self.peek(2) == "{" {
                self.module.push(self.peek(1).to_owned());
                self.at += 3;
                self.read_block();
                self.module.pop();
            } else if self.take("{") {
                self.read_block();
            } else if is_word(self.peek(0)) && self.peek(1) == "::" {
                let path = self.read_path(Vec::new());
                self.written.push((self.module.clone(), path));
            } else {
                self.at += 1;
            }
        }
    }

    fn read_path(&mut self, mut path: Segments) -> Segments {
        while is_word(self.peek(0)) {
            path.push(self.peek(0).to_owned());
            self.at += 1;
            if !self.take("::") {
                break;
            }
        }
        path
    }

    fn read_use(&mut self, prefix: Segments) {
        let path = self.read_path(prefix);
        if self.take("{") {
            while self.peek(0) != "}" {
                self.read_use(path.clone());
                if !self.take(",") {
                    break;
                }
            }
            self.take("}");
            return;
        }
        let resolved = resolve(&self.module, &path);
        let name = if self.take("*") {
            Some("*".to_owned())
        } else if self.take("as") {
            self.read_path(Vec::new()).pop()
        } else {
            resolved.last().cloned()
        };
        if let Some(name) = name.filter(|_| !path.is_empty()) {
            self.imported.entry(name).or_default().push(resolved);
            self.written.push((self.module.clone(), path));
        }
    }
}

fn is_word(token: &str) -> bool {
    token.starts_with(is_word_char)
}

fn is_word_char(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// Words, `::` and single characters, without comments, strings and character literals.
pub fn tokens(mut rest: &str) -> Vec<&str> {
    let mut tokens = Vec::new();
    while let Some(first) = rest.chars().next() {
        let skipped = ignored_len(rest);
        let len = skipped.unwrap_or_else(|| match first {
            ':' if rest.starts_with("::") => 2,
            _ if is_word_char(first) => rest.find(|c| !is_word_char(c)).unwrap_or(rest.len()),
            _ => first.len_utf8(),
        });
        if skipped.is_none() && !first.is_whitespace() {
            tokens.push(&rest[..len]);
        }
        rest = &rest[len..];
    }
    tokens
}

/// The length of the comment or literal with which `text` starts, if any.
fn ignored_len(text: &str) -> Option<usize> {
    let through = |from: usize, end: &str| Some(from + text[from..].find(end)? + end.len());
    if text.starts_with("//") {
        return through(2, "\n").or(Some(text.len()));
    }
    if text.starts_with("/*") {
        let mut at = 2;
        while !text[at..].starts_with("*/") {
            let rest = &text[at..];
            let nested = rest.starts_with("/*").then(|| ignored_len(rest)).flatten();
            at += nested.or(rest.chars().next().map(char::len_utf8))?;
        }
        return Some(at + 2);
    }
    let mut prefixes = ["r", "br", "cr"].into_iter();
    if let Some(raw) = prefixes.find_map(|prefix| text.strip_prefix(prefix)) {
        let body = raw.trim_start_matches('#').strip_prefix('"')?;
        let hashes = &raw[..raw.len() - body.len() - 1];
        return through(text.len() - body.len(), &format!("\"{hashes}"));
    }
    let mut chars = text.char_indices();
    match chars.next()?.1 {
        '"' => loop {
            match chars.next()? {
                (_, '\\') => drop(chars.next()),
                (at, '"') => return Some(at + 1),
                _ => {}
            }
        },
        // Without a closing quote, this is a lifetime.
        '\'' => match (chars.next()?.1, chars.next()?) {
            ('\\', _) => through(3, "'"),
            (_, (at, '\'')) => Some(at + 1),
            _ => None,
        },
        _ => None,
    }
}
