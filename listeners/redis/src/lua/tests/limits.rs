//! Every script ends, within bounded work, memory and stack.

use bytes::Bytes;

use super::{Aborted, Interpreter, Recorder, on_full_stack, script};
use crate::lua::convert::REPLY_DEPTH_MAX;
use crate::lua::source::{SLOW_TOKENS_MAX, SOURCE_BYTES_MAX};
use crate::reply::Reply;

const WORK: u64 = 200_000;
const MEMORY_BYTES: usize = 2 << 20;

/// Scripts that run for hours or forever.
const ENDLESS: &[&str] = &[
    "while true do end",
    "local function f() return f() end f()",
    "while true do pcall(function() while true do end end) end",
    "local function f() while true do end end while true do xpcall(f, f) end",
    "local function f() while true do pcall(f) end end f()",
    "while true do coroutine.resume(coroutine.create(function() while true do end end)) end",
    "local function f(n) for _ = 1, n do coroutine.wrap(f)(n - 1) end end f(30)",
    "while true do redis.pcall('echo', 1) end",
    "loadstring('while true do end')()",
    "string.find(('a'):rep(50), ('a*'):rep(20) .. 'b')",
    "string.match(('a'):rep(50), ('a-'):rep(20) .. 'b')",
    "for _ in string.gmatch(('a'):rep(50), ('a?'):rep(50) .. 'b') do end",
    "string.gsub(('a'):rep(50), ('(.*)'):rep(20) .. 'b', '')",
    "table.insert({}, -2^60, 1)",
    "cjson.encode_sparse_array(false, 0) cjson.encode({[2^50] = 1})",
    "local t = {} for _ = 1, 60 do t = {t, t} end cjson.encode(t)",
    "local t = {} for i = 1, 9 do t[i] = t end cmsgpack.pack(t)",
    "local t = {} for _ = 1, 60 do t = {t, t} end return t",
];

#[test]
fn endless_scripts_run_out_of_work() {
    on_full_stack(|| {
        let mut interpreter = Interpreter::with(WORK, 64 << 20);
        for source in ENDLESS {
            let result = interpreter.eval(source);
            assert_eq!(result, Err(Aborted::Instructions), "{source}");
            assert_eq!(interpreter.eval("return 1"), Ok(Reply::Integer(1)));
        }
    });
}

#[test]
fn the_host_can_stop_endless_scripts() {
    on_full_stack(|| {
        for source in ENDLESS
            .iter()
            .filter(|source| !source.starts_with("table.insert"))
        {
            let mut host = Recorder {
                stop_at_poll: Some(5),
                ..Recorder::default()
            };
            let result = Interpreter::with(WORK, 64 << 20).eval_on(source, &mut host);
            assert_eq!(result, Err(Aborted::ByHost), "{source}");
        }
    });
}

#[test]
fn an_operation_on_large_data_is_charged_by_its_size() {
    let text = Bytes::from("1".repeat(50_000));
    let keys = vec![Bytes::from("k"); 3_000];
    let mut interpreter = Interpreter::with(WORK, 64 << 20);
    let mut repeat = |operation: &str| {
        let source = format!("local a, b, x = ARGV[1], ARGV[2] for _ = 1, 100 do {operation} end");
        let argv = [text.clone(), text.clone()];
        let result = interpreter.run(&script(&source), &keys, &argv, &mut Recorder::default());
        result.map(drop)
    };
    // Each of these is a few instructions, so only a charge for the data can exhaust the work.
    for operation in [
        "x = a .. 1",
        "x = a == b",
        "x = a < b",
        "x = {[1] = 1, a >= b}",
        "x = a + 1",
        "rawequal(a, b)",
        "tonumber(a)",
        "tonumber(a, 2)",
        "pcall(error, a)",
        "a:find('2', 1, true)",
        "a:find('%d+')",
        "a:find('%b12')",
        "string.find('', a)",
        "a:gsub('^1', '')",
        "a:gsub('^1', {})",
        "a:sub(2)",
        "a:upper()",
        "a:rep(1)",
        "string.format('%s', a)",
        "string.format(a)",
        "table.concat(ARGV)",
        "table.concat({1, 2}, a)",
        "table.sort(ARGV)",
        "table.sort(KEYS, function() end)",
        "table.insert(KEYS, 1, 1)",
        "table.remove(KEYS, 1)",
        "unpack(KEYS)",
        "loadstring(a)",
        "redis.sha1hex(a)",
        "redis.pcall('x', a)",
        "redis.status_reply(a)",
        "cjson.encode(a)",
        "cjson.decode(a)",
        "cmsgpack.pack(a)",
        "struct.pack('c0', a)",
        "struct.unpack('c50000', a)",
    ] {
        assert_eq!(repeat(operation), Err(Aborted::Instructions), "{operation}");
    }
    for operation in ["x = #a", "x = a == 'b'", "a:find('1')", "a:sub(1, 2)"] {
        assert_eq!(repeat(operation), Ok(()), "{operation}");
    }
}

#[test]
fn the_host_is_polled_more_often_when_the_heap_is_large() {
    let polls = |bytes| {
        let (mut host, argv) = (Recorder::default(), [Bytes::from(vec![0; bytes])]);
        let source = script("for _ = 1, 1e4 do end");
        let result = Interpreter::new().run(&source, &[], &argv, &mut host);
        assert_eq!(result, Ok(Reply::Null));
        host.polls
    };
    assert!(polls(0) < 20);
    assert!(polls(4 << 20) >= 199);
}

#[test]
fn each_run_has_the_whole_budget() {
    let mut interpreter = Interpreter::with(WORK, MEMORY_BYTES);
    for _ in 0..5 {
        let source = "for _ = 1, 1e5 do end return #('x'):rep(1e3):rep(7e2)";
        assert_eq!(interpreter.eval(source), Ok(Reply::Integer(700_000)));
    }
}

#[test]
fn huge_ranges_end_at_once() {
    let mut interpreter = Interpreter::with(WORK, MEMORY_BYTES);
    assert_eq!(
        interpreter.eval("return (''):rep(2^60)"),
        Ok(Reply::text(""))
    );
    interpreter.assert_fails("unpack({}, 1, 2^60)", "too many results");
    interpreter.assert_fails("unpack({}, -2^63, 2^62)", "too many results");
    let endless = "setmetatable({}, {__index = type, __len = function() return 2^60 end})";
    let source = format!("table.concat({endless}, '', 1, 2^60)");
    interpreter.assert_fails(&source, "invalid value (nil) at index 1");
    let source = format!("local t = {endless} table.sort(t) table.insert(t, 1, 1) return #t");
    assert_eq!(interpreter.eval(&source), Ok(Reply::Integer(1)));
}

#[test]
fn scripts_cannot_exceed_their_memory_or_catch_that() {
    let mut interpreter = Interpreter::with(100 * WORK, MEMORY_BYTES);
    for hoard in [
        "local t = {} for i = 1, 1e6 do t[i] = i end",
        "for _ = 1, 6 do s = s .. s end",
        "local function deeper() deeper() end deeper()",
        "s:rep(30)",
        "s:rep(2^40)",
        "s:gsub('^.', ('%0'):rep(30)):gsub('.', s, 30)",
        "table.concat(many)",
        "redis.pcall(unpack(many))",
        "cjson.encode(many)",
        "cjson.decode('[' .. ('[],'):rep(5e4) .. '1]')",
        "cmsgpack.pack(many)",
        "struct.pack(('s'):rep(30), unpack(many))",
    ] {
        for call in [
            "f()",
            "pcall(f)",
            "xpcall(f, type)",
            "coroutine.resume(coroutine.create(f))",
        ] {
            let source = format!(
                "local s, many = ('x'):rep(1e2):rep(1e3), {{}} for i = 1, 30 do many[i] = s end
                local function f() {hoard} end {call} return 1"
            );
            let result = interpreter.eval(&source);
            assert_eq!(result, Err(Aborted::Memory), "{hoard} in {call}");
        }
    }
}

#[test]
fn a_reply_is_bounded_by_its_weight() {
    let source = "local t = {('x'):rep(1e3)} for _ = 1, 8 do t = {t, t} end return t";
    let weight = Interpreter::new().eval(source).unwrap().weight();
    assert!(Interpreter::with(WORK, weight).eval(source).is_ok());
    let result = Interpreter::with(WORK, weight - 1).eval(source);
    assert_eq!(result, Err(Aborted::Memory));
}

#[test]
fn a_cyclic_reply_ends_in_an_error() {
    let mut expected = Reply::error("ERR reached lua stack limit");
    for _ in 0..REPLY_DEPTH_MAX {
        expected = Reply::Array(vec![expected]);
    }
    let reply = Interpreter::new().eval("local t = {} t[1] = t return t");
    assert_eq!(reply, Ok(expected));
}

#[test]
fn deep_recursion_is_an_error() {
    on_full_stack(|| {
        let mut interpreter = Interpreter::new();
        let mut fails = |source: &str, expected| interpreter.assert_fails(source, expected);
        for body in [
            "local a, b, c, d, e, g, h, i return 1 + f()",
            "assert(pcall(f))",
            "coroutine.wrap(f)()",
            "table.sort({1, 2}, f)",
            "return setmetatable({}, {__index = f}).x",
        ] {
            fails(
                &format!("local function f() {body} end f()"),
                "stack overflow",
            );
        }
        fails(&format!("return {}", "(".repeat(10_000)), "overflow");
        fails("('a'):rep(999):find(('a?'):rep(999))", "too complex");
        fails("cmsgpack.unpack(('\\145'):rep(1e5))", "Too many nested");
        fails(
            "cjson.decode_max_depth(1e9) cjson.decode(('['):rep(1e5))",
            "too many nested",
        );
        // The deepest recursion in Rust, on top of the deepest in C.
        fails(
            "cjson.encode_max_depth(1e9) local t = {} t.t = t
            local function f(n) if n == 0 then cjson.encode(t) end assert(pcall(f, n - 1)) end
            f(190)",
            "excessive nesting",
        );
    });
}

#[test]
fn sources_that_compile_slowly_are_refused() {
    let mut interpreter = Interpreter::new();
    interpreter.assert_fails(&" ".repeat(SOURCE_BYTES_MAX + 1), "is longer than");
    let branches = format!("return 1{}", " or a".repeat(SLOW_TOKENS_MAX + 1));
    interpreter.assert_fails(&branches, "branches");
}

/// Symfony's tagged cache catches one for each item of a large tag.
#[test]
fn a_caught_error_reply_costs_little_more_than_its_command() {
    let script = "local ok, why for _ = 1, 2000 do ok, why = pcall(redis.call, 'nothing') end \
        return {tostring(ok), why, select(2, pcall(redis.call, 'echo', 'x'))}";
    let expected = ["false", "ERR Unknown Redis command called from script", "x"];
    assert_eq!(
        Interpreter::with(1_000_000, 8 << 20).eval(script),
        Ok(Reply::bulks(expected.map(Bytes::from)))
    );
}
