//! The macro that defines the mutations of a model.

macro_rules! mutations {
    ($($(#[doc = $doc:literal])+ $name:ident = $kebab:literal in $scenario:literal;)+) => {
        /// A deliberately weakened protocol rule, which the model checker must detect.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum Mutation {
            $($(#[doc = $doc])+ $name,)+
        }

        impl Mutation {
            /// All mutations.
            pub const ALL: &'static [Self] = &[$(Self::$name,)+];

            /// Returns the name used on the command line.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self { $(Self::$name => $kebab,)+ }
            }

            /// Returns the name of a scenario that detects the mutation within seconds.
            #[must_use]
            pub fn scenario(self) -> &'static str {
                match self { $(Self::$name => $scenario,)+ }
            }

            /// Returns the mutation with this name.
            #[must_use]
            pub fn named(name: &str) -> Option<Self> {
                Self::ALL.iter().copied().find(|mutation| mutation.name() == name)
            }

            /// Returns a description of the weakened rule.
            #[must_use]
            pub fn rule(self) -> &'static str {
                match self { $(Self::$name => concat!($($doc,)+).trim_ascii(),)+ }
            }
        }
    };
}
