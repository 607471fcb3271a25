//! A macro for structs that are serialised as JSON arrays, because released versions use that form
//! in files and messages.

/// Defines a struct of strings that is serialised as a JSON array of its fields. The derived
/// `Deserialize` already accepts arrays.
#[macro_export]
macro_rules! tuple_struct {
    ($(#[$doc:meta])* pub struct $name:ident { $($(#[$field_doc:meta])* pub $field:ident: String,)+ }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq, serde::Deserialize)]
        pub struct $name { $($(#[$field_doc])* pub $field: String,)+ }

        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_seq([$(&self.$field),+])
            }
        }
    };
}
