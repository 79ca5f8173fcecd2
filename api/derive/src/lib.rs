//! Derive macros that generate less code than those of serde and utoipa, to shorten the build.
//!
//! They accept only types without generic parameters. The code that they call is in the modules
//! `schema` and `json` of `api`.
#![forbid(unsafe_code)]

use proc_macro::{Delimiter, Group, TokenStream, TokenTree};

/// Implements `utoipa::ToSchema` for a type of `api` with its entry in `schema/generated.in`.
#[proc_macro_derive(ToSchema, attributes(schema))]
pub fn to_schema(item: TokenStream) -> TokenStream {
    tokens(&format!("crate::schema::stored!({});", name(item)))
}

/// Implements `Deserialize` for an enum with `#[serde(tag = "…", rename_all = "snake_case")]`.
///
/// serde's macro buffers such an enum, and compiles every nested type again for that buffer. This
/// one declares a copy of the enum without the tag, and reads it with `api::json::Tagged`.
#[proc_macro_derive(DeserializeTagged, attributes(serde))]
pub fn deserialize_tagged(item: TokenStream) -> TokenStream {
    let text: String = item.to_string().split_whitespace().collect();
    let tag = (text.split_once("#[serde(tag="))
        .and_then(|(_, rest)| rest.split_once(r#",rename_all="snake_case")]"#));
    let Some((tag, _)) = tag else {
        return tokens(
            r#"compile_error!("expected serde's `tag`, then `rename_all` with snake_case");"#,
        );
    };
    let name = name(item.clone());
    let mut block = tokens(&format!(
        r#"impl<'de> serde::Deserialize<'de> for {name} {{
            fn deserialize<D: serde::Deserializer<'de>>(input: D)
                -> std::result::Result<Self, D::Error>
            {{
                api::json::Tagged::read(input, {tag}, variant)
            }}
        }}
        fn variant(input: api::json::Tagged<'_, '_>) -> serde_json::Result<{name}> {{
            Variants::deserialize(serde::de::value::EnumAccessDeserializer::new(input))
        }}
        #[derive(serde::Deserialize)]
        #[serde(remote = "{name}", rename_all = "snake_case")]
        enum Variants"#
    ));
    block.extend(without_schema(item).into_iter().last());
    let block = TokenTree::from(Group::new(Delimiter::Brace, block));
    TokenStream::from_iter([tokens("const _: () ="), block.into(), tokens(";")])
}

/// Removes utoipa's attributes, which are errors on a type that does not derive `ToSchema`.
fn without_schema(code: TokenStream) -> TokenStream {
    let mut kept = Vec::new();
    for token in code {
        match token {
            TokenTree::Group(group) if group.to_string().starts_with("[schema(") => {
                kept.pop(); // The attribute's `#`.
            }
            TokenTree::Group(group) => {
                kept.push(Group::new(group.delimiter(), without_schema(group.stream())).into());
            }
            other => kept.push(other),
        }
    }
    TokenStream::from_iter(kept)
}

fn name(item: TokenStream) -> String {
    let words = item.into_iter().map(|token| token.to_string());
    let mut declaration = words.skip_while(|word| word != "struct" && word != "enum");
    declaration.nth(1).expect("the item is a struct or an enum")
}

fn tokens(code: &str) -> TokenStream {
    code.parse().expect("the generated code is valid")
}
