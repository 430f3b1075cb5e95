-- The dry run of transaction_run.lua. Common commands can fail only because of their arguments, the user's
-- permissions, the key's type, or the value that they increment. The dry run copies only the values to be
-- incremented to a scratch key (it reuses the receipt key), and runs the commands there. A command that
-- succeeds there also succeeds on the real key, so no collection has to be copied for an undo.
local TYPES = {c = 'string', h = 'hash', l = 'list', s = 'set', z = 'zset', x = 'stream'}

-- Dry-run the commands for one key. Returns true if all succeed, the commit's FAILED reply if one fails, and
-- false if the dry run is inconclusive. If a permission is missing, it returns false and an error message.
local function dry_run(key, wanted)
  local numbers, key_type = by_key[key], wanted and call('type', key).ok or 'none'
  if key_type ~= 'none' and key_type ~= wanted then
    -- A type mismatch is inconclusive for string commands, because SET replaces a key of any type.
    return wanted ~= 'string' and 'FAILED ' .. numbers[1] .. ' WRONGTYPE it holds a ' .. key_type
  end
  for _, number in ipairs(key_type == 'none' and {} or numbers) do
    local name, field = string.lower(commands[number][1]), commands[number][3]
    local value, needs
    if key_type == 'string' and (string.find(name, '^[id][ne]cr') or name == 'pfadd') then
      value, needs = pcall('get', key), 'GET'
      value = type(value) == 'string' and pcall('set', receipt, value) or value
    elseif field and string.find(name, '^hincr') then
      value, needs = pcall('hget', key, field), 'HGET and HSET'
      value = type(value) == 'string' and pcall('hset', receipt, field, value) or value
    end
    if error_of(value) then
      return false, string.upper(name) .. ' beside other writes needs ' .. needs .. ': ' .. value.err
    end
  end
  for _, number in ipairs(numbers) do
    local reply = execute(commands[number], receipt)
    if error_of(reply) then
      return 'FAILED ' .. number .. ' ' .. reply.err
    end
  end
  return true
end
