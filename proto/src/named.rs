//! A macro for enums whose variants are selected by name on a command line, such as mutants and
//! faults.

/// The error for a name that matches no variant.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown name {0:?}; the command can list the valid names")]
pub struct UnknownName(pub String);

/// Defines an enum with a command-line name for each variant. A variant's doc comment is also its
/// description at run time.
#[macro_export]
macro_rules! named {
    (
        $(#[$about:meta])*
        $vis:vis enum $type:ident {
            $($(#[doc = $doc:literal])* $variant:ident = $name:literal,)*
        }
    ) => {
        $(#[$about])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        $vis enum $type {
            $($(#[doc = $doc])* $variant,)*
        }

        impl $type {
            /// All variants, in declaration order.
            $vis const ALL: &'static [Self] = &[$(Self::$variant,)*];

            /// Returns the name used on the command line.
            #[must_use]
            $vis const fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }

            /// Returns the one-sentence description.
            #[must_use]
            $vis const fn about(self) -> &'static str {
                match self {
                    $(Self::$variant => concat!($($doc),*).trim_ascii(),)*
                }
            }
        }

        impl std::fmt::Display for $type {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(self.name())
            }
        }

        impl std::str::FromStr for $type {
            type Err = $crate::named::UnknownName;

            fn from_str(text: &str) -> Result<Self, Self::Err> {
                let mut all = Self::ALL.iter().copied();
                all.find(|one| one.name() == text)
                    .ok_or_else(|| $crate::named::UnknownName(text.to_owned()))
            }
        }
    };
}

#[cfg(test)]
mod tests {
    named! {
        /// Fruit.
        enum Fruit {
            /// It is red.
            Apple = "red-apple",
            /// It is not.
            Pear = "pear",
        }
    }

    #[test]
    fn names_parse_to_variants_and_unknown_names_fail() {
        assert_eq!("red-apple".parse(), Ok(Fruit::Apple));
        assert_eq!(Fruit::Pear.about(), "It is not.");
        assert!("Apple".parse::<Fruit>().is_err());
        assert_eq!(Fruit::ALL.len(), 2);
    }
}
