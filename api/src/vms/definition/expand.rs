//! The macros that turn a table of settings into fields and code. `table` has the rows.
//!
//! Types are passed as raw tokens, because the schema derive inspects their syntax.

/// Sorts the rows of a table into the lists that [`expand_settings!`] uses.
#[doc(hidden)]
#[macro_export]
macro_rules! expand_table {
    (
        resolved { $($(#[$a1:meta])* $n1:ident: [$($t1:tt)+] $r1:tt;)* }
        $(
            plain { $($(#[$a2:meta])* $n2:ident: [$($t2:tt)+] set [$($s2:tt)+] $r2:tt;)* }
            resolved { $($(#[$a3:meta])* $n3:ident: [$($t3:tt)+] $r3:tt;)* }
        )?
        added { $($(#[$a4:meta])* $n4:ident: [$($t4:tt)+] set [$($s4:tt)+] $r4:tt;)* }
        $($input:tt)*
    ) => {
        $crate::expand_settings! {
            // Every row, and the fields that precede the added ones in the definition.
            [$($n1 $r1)* $($($n2 $r2)* $($n3 $r3)*)? $($n4 $r4)*]
            [
                $($(#[$a1])* pub $n1: $($t1)+,)*
                $(
                    $($(#[$a2])* #[serde(default, skip_serializing_if = "is_default")]
                        pub $n2: $($t2)+,)*
                    $($(#[$a3])* pub $n3: $($t3)+,)*
                )?
            ]
            // For the plain rows, and then for the added ones: names, values and changes.
            {
                [$($($n2)*)?]
                [$($($(#[$a2])* #[serde(default, skip_serializing_if = "is_default")]
                    pub $n2: $($t2)+,)*)?]
                [$($($(#[$a2])* #[serde(default, skip_serializing_if = "Option::is_none")]
                    pub $n2: Option<$($s2)+>,)*)?]
            }
            {
                [$($n4)*]
                [$($(#[$a4])* #[serde(default, skip_serializing_if = "is_default")]
                    pub $n4: $($t4)+,)*]
                [$($(#[$a4])* #[serde(default, skip_serializing_if = "Option::is_none")]
                    pub $n4: Option<$($s4)+>,)*]
            }
            => $($input)*
        }
    };
}

/// Implements the forms that [`vm_table!`](crate::vm_table) lists.
#[doc(hidden)]
#[macro_export]
macro_rules! expand_settings {
    (
        $rows:tt $fields:tt $({ $names:tt [$($values:tt)*] $changes:tt })+ =>
        $(#[$($attribute:tt)+])* pub struct $type:ident { $($head:tt)* } ..settings { $($tail:tt)* }
    ) => {
        $(#[$($attribute)+])*
        pub struct $type { $($head)* $($($values)*)+ $($tail)* }
    };
    (
        $rows:tt $fields:tt $({ $names:tt $values:tt [$($changes:tt)*] })+ =>
        $(#[$($attribute:tt)+])* pub struct $type:ident { $($head:tt)* } ..changes { $($tail:tt)* }
    ) => {
        $(#[$($attribute)+])*
        pub struct $type { $($head)* $($($changes)*)+ $($tail)* }
    };
    (
        $rows:tt $fields:tt $({ [$($name:ident)*] $values:tt $changes:tt })+ =>
        $type:ident { $($field:ident $(: $init:expr)?,)* ..$source:ident }
    ) => {
        $type { $($field $(: $init)?,)* $($($name: Clone::clone(&$source.$name),)*)+ }
    };
    (
        $rows:tt $fields:tt $({ [$($name:ident)*] $values:tt $changes:tt })+ =>
        $type:ident { $($field:ident $(: $init:expr)?,)* .. }
    ) => {
        $type { $($field $(: $init)?,)* $($($name: Default::default(),)*)+ }
    };
    (
        $rows:tt $fields:tt $({ [$($name:ident)*] $values:tt $changes:tt })+ =>
        apply($patch:ident, $target:ident)
    ) => {
        $($(if let Some(value) = &$patch.$name {
            $target.$name = Clone::clone(value).into();
        })*)+
    };
    (
        $rows:tt $fields:tt $({ [$($name:ident)*] $values:tt $changes:tt })+ =>
        drop_unchanged($patch:ident, $target:ident)
    ) => {{
        $($($patch.$name.take_if(|new| $crate::vms::is_same(&*new, &$target.$name));)*)+
    }};
    ([$($name:ident $row:tt)*] $fields:tt $plain:tt $added:tt => all $each:ident) => {
        $($each!($name, $row);)*
    };
    ($rows:tt $fields:tt $plain:tt { [$($name:ident)*] $($rest:tt)+ } => added $each:ident) => {
        $($each!($name);)*
    };

    // The remaining forms are for this crate.
    ([$($name:ident $row:tt)*] $fields:tt $plain:tt $added:tt => rows $row_macro:ident) => {
        &[$($row_macro!($name, $row)),*]
    };
    (
        $rows:tt [$($fields:tt)*] $plain:tt { $names:tt [$($values:tt)*] $changes:tt } =>
        $(#[$($attribute:tt)+])* pub struct $type:ident ..definition { $($tail:tt)* }
    ) => {
        $(#[$($attribute)+])*
        pub struct $type { $($fields)* $($tail)* $($values)* }
    };
    (
        $rows:tt [$($fields:tt)*] $plain:tt { $names:tt $values:tt [$($changes:tt)*] } =>
        $(#[$($attribute:tt)+])* pub struct $type:ident ..device
    ) => {
        $(#[$($attribute)+])*
        pub struct $type { $($fields)* $($changes)* }
    };
    (
        $rows:tt $fields:tt { $_a:tt $_b:tt [$($plain:tt)*] } { $_c:tt $_d:tt [$($added:tt)*] } =>
        $(#[$($attribute:tt)+])* pub struct $type:ident { $($head:tt)* } ..patch { $($tail:tt)* }
    ) => {
        $(#[$($attribute)+])*
        pub struct $type { $($head)* $($plain)* $($tail)* $($added)* }
    };
}
