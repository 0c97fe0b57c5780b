//! A macro for enums that list and describe their own variants. A separately maintained list could miss one.

/// Declares an enum from `Variant = "description"` pairs, with a constant `ALL` and a method `description`.
macro_rules! described_enum {
    ($(#[$about:meta])* $name:ident { $($variant:ident = $description:literal,)* }) => {
        $(#[$about])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub(crate) enum $name {
            $(#[doc = $description] $variant,)*
        }

        impl $name {
            /// All variants, in declaration order.
            pub(crate) const ALL: &'static [Self] = &[$(Self::$variant,)*];

            pub(crate) const fn description(self) -> &'static str {
                match self {
                    $(Self::$variant => $description,)*
                }
            }
        }
    };
}

pub(crate) use described_enum;
