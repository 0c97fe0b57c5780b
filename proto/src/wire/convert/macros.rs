//! Macros that generate both directions of a conversion from one list of fields or variants.
//!
//! The generated code builds both types with plain struct literals and exhaustive matches. A field or variant
//! that is missing from a list is therefore a compile error. The types of a field select its conversion: see
//! `field.rs`. The caller imports `Convert`, `InvalidField` and `wire`.

/// Implements `From<&Domain> for Wire` and `TryFrom<Wire> for Domain` for structs.
///
/// ```text
/// messages! {
///     Domain = Wire where validate {      // optional: `validate(&Domain)` compares fields after the conversion
///         labels,                         // the same name on both sides
///         since as since_ms,              // another name on the wire
///         attach as detached & input,     // several wire fields, converted as a tuple
///         limit or(10),                   // the domain value to use if the wire field is zero or absent
///         path where absolute_path,       // a check of the wire value, which runs before its conversion
///     } ignoring(usage)                   // optional: wire fields that the domain type lacks
///       withholding(password);            // optional: domain fields that are not sent, and arrive as their default
/// }
/// ```
///
/// Fields are validated in the order of the list. An error's path is the (first) wire name.
macro_rules! messages {
    // The internal rule, which the rule below calls. It receives each field's `as` names, if any, followed by
    // the field's own name. The first list wins, and `$unused` discards the other.
    (@expand $domain:ty = $wire:ident [$($validate:ident)?] [$($ignored:ident)*] [$($withheld:ident)*] $(
        $field:ident [($name:ident $($more:ident)*) $($unused:tt)?] [$($default:expr)?] [$($check:expr)?]
    )+) => {
        #[allow(unused_parens, reason = "only some fields are tuples")]
        impl From<&$domain> for wire::$wire {
            fn from(value: &$domain) -> Self {
                $(let ($name $(, $more)*) = Convert::to_wire(&value.$field);)+
                Self { $($name, $($more,)*)+ $($ignored: Default::default(),)* }
            }
        }

        #[allow(unused_parens, reason = "only some fields are tuples")]
        impl TryFrom<wire::$wire> for $domain {
            type Error = InvalidField;
            fn try_from(message: wire::$wire) -> Result<Self, InvalidField> {
                let value = Self {$(
                    $field: {
                        let field = (message.$name $(, message.$more)*);
                        $(if super::field::is_unset(&field) { $default } else)? {
                            $($check(&field).map_err(|error| error.within(stringify!($name)))?;)?
                            Convert::from_wire(field, stringify!($name))?
                        }
                    },
                )+ $($withheld: Default::default(),)*};
                $($validate(&value)?;)?
                Ok(value)
            }
        }

        nested!($domain = $wire);
    };
    ($(
        $domain:ty = $wire:ident $(where $validate:ident)? {
            $($field:ident $(as $($name:ident)&+)? $(or($default:expr))? $(where $check:expr)?),+ $(,)?
        } $(ignoring($($ignored:ident),+))? $(withholding($($withheld:ident),+))?;
    )+) => {$(
        messages! {
            @expand $domain = $wire [$($validate)?] [$($($ignored)+)?] [$($($withheld)+)?]
            $($field [$(($($name)+))? ($field)] [$($default)?] [$($check)?])+
        }
    )+};
}

/// Like `messages!`, for a pair that is sent as a message with two fields:
/// `(A, B) = Wire { first, second };`.
macro_rules! pairs {
    ($($domain:ty = $wire:ident { $($field:ident $(where $check:expr)?),+ };)+) => {$(
        impl From<&$domain> for wire::$wire {
            fn from(($($field),+): &$domain) -> Self {
                Self { $($field: Convert::to_wire($field)),+ }
            }
        }

        impl TryFrom<wire::$wire> for $domain {
            type Error = InvalidField;
            fn try_from(message: wire::$wire) -> Result<Self, InvalidField> {
                $($($check(&message.$field).map_err(|error| error.within(stringify!($field)))?;)?)+
                Ok(($(Convert::from_wire(message.$field, stringify!($field))?),+))
            }
        }

        nested!($domain = $wire);
    )+};
}

/// Implements `Convert` between an enum with data and a protobuf `oneof`, which must be set.
///
/// Each line has the form `domain variant = wire case`. Both sides use the same variables, which are named
/// after the wire fields because the names appear in error paths.
///
/// ```text
/// oneofs! {
///     Domain = module::Oneof {
///         Paused = Paused: Nothing {},                          // no data
///         Plugin(plugin) = Plugin(plugin),                      // one value
///         Skew { skew: ahead } = Skew: SkewReached { ahead } in "skew",     // a message, and its path
///     }
/// }
/// ```
///
/// As in `messages!`, `where check` may follow a wire value or field.
macro_rules! oneofs {
    ($($domain:ident = $module:ident::$oneof:ident {$(
        $variant:ident $(($($tuple:tt)+))? $({ $($named:tt)+ })? = $case:ident
        $(($value:ident $(where $value_check:expr)?))?
        $(: $message:ident { $($field:ident $(where $check:expr)?),* $(,)? } $(in $path:literal)?)?,
    )+})+) => {$(
        impl From<&$domain> for wire::$module::$oneof {
            // `into` boxes a recursive message.
            fn from(value: &$domain) -> Self {
                match value {$(
                    $domain::$variant $(($($tuple)+))? $({ $($named)+ })? => Self::$case(
                        $(Convert::to_wire($value))?
                        $(wire::$message { $($field: Convert::to_wire($field)),* }.into())?
                    ),
                )+}
            }
        }

        impl Convert<Option<wire::$module::$oneof>> for $domain {
            fn to_wire(&self) -> Option<wire::$module::$oneof> {
                Some(self.into())
            }

            #[allow(unused_variables, reason = "a case without data uses neither its payload nor its path")]
            fn from_wire(case: Option<wire::$module::$oneof>, field: &str) -> Result<Self, InvalidField> {
                Ok(match super::checks::required(case, field)? {$(
                    wire::$module::$oneof::$case(payload) => {
                        $(
                            $($value_check(&payload).map_err(|error| error.within(stringify!($value)))?;)?
                            let $value = Convert::from_wire(payload, stringify!($value))?;
                        )?
                        $(
                            let in_case = |error: InvalidField| error $(.within($path))?;
                            $(
                                let name = stringify!($field);
                                $($check(&payload.$field).map_err(|error| in_case(error.within(name)))?;)?
                                let $field = Convert::from_wire(payload.$field, name).map_err(in_case)?;
                            )*
                        )?
                        $domain::$variant $(($($tuple)+))? $({ $($named)+ })?
                    }
                )+})
            }
        }
    )+};
}

/// Implements `From` in both directions, and `Convert`, for enums without data:
/// `Domain = Wire { A, B as C }`. `as` gives a variant another name on the wire.
macro_rules! enums {
    // Picks the first name: the one after `as` if there is one, and otherwise the variant's own.
    (@variant $wire:ident $name:ident $($unused:ident)?) => { wire::$wire::$name };
    ($($domain:ident = $wire:ident { $($variant:ident $(as $name:ident)?),+ $(,)? })+) => {$(
        impl From<$domain> for wire::$wire {
            fn from(value: $domain) -> Self {
                match value { $($domain::$variant => enums!(@variant $wire $($name)? $variant)),+ }
            }
        }

        impl From<wire::$wire> for $domain {
            fn from(value: wire::$wire) -> Self {
                match value { $(enums!(@variant $wire $($name)? $variant) => Self::$variant),+ }
            }
        }

        impl Convert<i32> for $domain {
            fn to_wire(&self) -> i32 {
                wire::$wire::from(*self).into()
            }

            fn from_wire(number: i32, field: &str) -> Result<Self, InvalidField> {
                super::checks::enumeration::<wire::$wire>(number, field).map(Self::from)
            }
        }
    )+};
}

/// Implements `Convert` for types that have `From` and `TryFrom`, so that they can be fields of other
/// messages. If such a field is not an `Option`, an absent message is treated as one with all fields empty.
macro_rules! nested {
    ($($domain:ty = $wire:ident),+) => {$(
        impl Convert<wire::$wire> for $domain {
            fn to_wire(&self) -> wire::$wire {
                self.into()
            }

            fn from_wire(message: wire::$wire, field: &str) -> Result<Self, InvalidField> {
                Self::try_from(message).map_err(|error| error.within(field))
            }
        }

        impl Convert<Option<wire::$wire>> for $domain {
            fn to_wire(&self) -> Option<wire::$wire> {
                Some(self.into())
            }

            fn from_wire(message: Option<wire::$wire>, field: &str) -> Result<Self, InvalidField> {
                Self::from_wire(message.unwrap_or_default(), field)
            }
        }
    )+};
}
