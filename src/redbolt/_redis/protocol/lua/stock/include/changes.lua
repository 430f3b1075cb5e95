-- Helpers for calls such as `cancel` and `set`, where the script computes how much each stock count changes.

-- Return whether the caller declared the key of every item in `goods`, a table of quantities by item.
local function covers(call, goods)
  local declared = {}
  for _, line in ipairs(call.lines) do
    declared[line.article] = true
  end

  for article in pairs(goods) do
    if not declared[article] then
      return false
    end
  end
  return true
end

-- Return the change of each item's count, as JSON for the log.
local function changes_as_json(call)
  local entries = {}
  for i, line in ipairs(call.lines) do
    entries[i] = string.format('%s:%d', cjson.encode(line.article), line.change)
  end
  return '{' .. table.concat(entries, ',') .. '}'
end
