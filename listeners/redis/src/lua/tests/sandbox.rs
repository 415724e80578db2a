//! A script reaches only its library, and leaves nothing behind.

use super::Interpreter;
use crate::reply::Reply;

#[test]
fn only_the_intended_globals_exist() {
    let source = "local names = {}
        for name in pairs(_G) do names[#names + 1] = name end
        table.sort(names)
        return table.concat(names, ' ')";
    let names = "ARGV KEYS _G _VERSION assert bit cjson cmsgpack collectgarbage coroutine error \
        gcinfo getmetatable ipairs loadstring math next pairs pcall rawequal rawget rawset redis \
        select setmetatable string struct table tonumber tostring type unpack xpcall";
    assert_eq!(Interpreter::new().eval(source), Ok(Reply::text(names)));
}

#[test]
fn no_reachable_table_can_be_changed() {
    let source = "
        local seen, count = {[KEYS] = true, [ARGV] = true}, 0
        local function visit(value)
          if type(value) ~= 'table' or seen[value] then return end
          seen[value], count = true, count + 1
          assert(not pcall(function() value.new = 1 end))
          assert(not pcall(rawset, value, 'new', 1))
          assert(not pcall(setmetatable, value, {}))
          assert(not pcall(table.insert, value, 1))
          visit(getmetatable(value))
          visit((select(2, pairs(value))))
          for key, field in pairs(value) do
            assert(not pcall(function() value[key] = 1 end))
            visit(field)
          end
        end
        visit(_G)
        visit(getmetatable(''))
        return count";
    assert_eq!(Interpreter::new().eval(source), Ok(Reply::Integer(12)));
}

#[test]
fn bytecode_cannot_be_made_or_loaded() {
    let mut interpreter = Interpreter::new();
    interpreter.assert_fails("\x1bLuaT", "attempt to load a binary chunk");
    interpreter.assert_fails("assert(loadstring('\\27LuaT'))", "binary chunk");
    interpreter.assert_fails("string.dump(type)", "attempt to call a nil value");
    interpreter.assert_fails("(''):dump()", "attempt to call a nil value");
    interpreter.assert_fails("loadstring('return os')()", "nonexistent global variable");
}

#[test]
fn a_script_cannot_leave_its_function_or_replace_its_operators() {
    let mut interpreter = Interpreter::new();
    interpreter.assert_fails("end, function()", "Error compiling script");
    interpreter.assert_fails("__catena_equal = nil", "are reserved");
    let arguments = interpreter.eval("return select('#', ...)");
    assert_eq!(arguments, Ok(Reply::Integer(0)));
}

#[test]
fn a_run_sees_nothing_of_the_one_before() {
    let source = "
        local found = {#KEYS, #ARGV, type(_G), cjson.encode(1 / 3), cjson.encode_max_depth()}
        KEYS[1], ARGV[1] = 1, 1
        cjson.encode_number_precision(2)
        cjson.encode_max_depth(1)
        _ENV = {}
        return found";
    let mut interpreter = Interpreter::new();
    let first = interpreter.eval(source);
    assert!(matches!(first, Ok(Reply::Array(_))), "{first:?}");
    assert_eq!(interpreter.eval(source), first);

    let mut draw = |source| interpreter.eval(source).unwrap();
    let seeded = draw("math.randomseed(1) return math.random(2^30) .. math.random(2^30)");
    draw("math.randomseed(1)");
    assert_ne!(
        draw("return math.random(2^30) .. math.random(2^30)"),
        seeded
    );
}

#[test]
fn the_events_that_escape_the_limits_have_no_effect() {
    let source = "
        local events, metatable = 0, {}
        local function count() events = events + 1 end
        metatable.__gc = count
        local object = setmetatable({}, metatable)
        metatable.__close, metatable.__len, metatable.__mode = count, count, 'v'
        object[1] = {}
        setmetatable({}, metatable)
        pcall(function() for _ in next, {}, nil, object do end end)
        for _ = 1, 50 do string.rep('garbage', 1e4) end
        return {events, #object}";
    let expected = vec![Reply::Integer(0), Reply::Integer(1)];
    assert_eq!(Interpreter::new().eval(source), Ok(Reply::Array(expected)));
}

#[test]
fn a_run_leaves_little_memory_behind() {
    let mut interpreter = Interpreter::new();
    for source in [
        "KEYS[1] = string.rep(string.rep('x', 1e3), 3e3)",
        "setmetatable({string.rep(string.rep('x', 1e3), 3e3)}, {}) error('x')",
    ] {
        interpreter.eval(source).unwrap();
        let used = interpreter.state.as_ref().unwrap().lua.used_memory();
        assert!(used < 1 << 20, "{source}: {used}");
    }
}

#[test]
fn encoders_write_keys_in_a_fixed_order() {
    let source = "local value = {e = 1, d = 1, c = 1, b = 1, a = 1, [7] = 1, [-1] = 1}
        return {cjson.encode(value), cmsgpack.pack({e = 1, d = 1, c = 1, b = 1})}";
    let json = Reply::text(r#"{"-1":1,"7":1,"a":1,"b":1,"c":1,"d":1,"e":1}"#);
    let packed = Reply::Bulk(b"\x84\xa1b\x01\xa1c\x01\xa1d\x01\xa1e\x01"[..].into());
    let expected = Reply::Array(vec![json, packed]);
    assert_eq!(Interpreter::new().eval(source), Ok(expected));
}
