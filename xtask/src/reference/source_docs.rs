//! Reads the names of the contract's types and the documentation of its constants from their source.

/// The doc comments of one source file of mesh-common.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct SourceDocs {
    /// The names of `pub struct` declarations.
    pub(super) structs: Vec<String>,
    /// Texts of `pub const NAME: u32`, in the order of the source.
    pub(super) constants: Vec<(String, String)>,
}

impl SourceDocs {
    /// Parses a file with one item per line, each below its doc comment. Only indented structs count: shared types are
    /// declared inside a macro.
    pub(super) fn read(source: &str) -> Self {
        let mut docs = Self::default();
        let mut text: Vec<&str> = Vec::new();
        for line in source.lines() {
            let indented = line.starts_with(' ');
            let line = line.trim();
            if let Some(doc) = line.strip_prefix("///") {
                text.push(doc.trim());
                continue;
            }
            let words = std::mem::take(&mut text).join(" ");
            if let (Some(name), true) = (struct_name(line), indented) {
                docs.structs.push(name.to_owned());
            } else if let Some((name, "u32")) = line.strip_prefix("pub const ").and_then(declaration) {
                docs.constants.push((name.to_owned(), words));
            }
        }
        docs
    }
}

fn struct_name(line: &str) -> Option<&str> {
    line.strip_prefix("pub struct ")?.split([' ', '(', '{', '<', ';']).next()
}

fn declaration(line: &str) -> Option<(&str, &str)> {
    line.split_once(" = ")?.0.split_once(": ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn types_are_found_and_constants_keep_their_words() {
        let docs = SourceDocs::read(
            "//! Module.\n\nshared! {\n    /// A key.\n    /// Two lines.\n    pub struct Key {\n        /// The network.\n        \
             pub vni: u32,\n        /// Zero.\n        pub pad: [u8; 2],\n    }\n}\n\n/// How many.\npub const KEYS: u32 = 4;\n",
        );
        assert_eq!(docs.structs, ["Key"]);
        assert_eq!(docs.constants, [("KEYS".to_owned(), "How many.".to_owned())]);
    }
}
