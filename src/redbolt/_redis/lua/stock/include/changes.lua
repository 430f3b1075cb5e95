-- For the calls whose change of the counts is not the cart that they were given.

-- Whether the call has a line, and so the key, for each article of some goods.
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

-- The change of each line, as JSON for the log.
local function changes_as_json(call)
  local entries = {}
  for i, line in ipairs(call.lines) do
    entries[i] = string.format('%s:%d', cjson.encode(line.article), line.change)
  end
  return '{' .. table.concat(entries, ',') .. '}'
end
