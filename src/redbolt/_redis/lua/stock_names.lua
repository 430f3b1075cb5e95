-- What all scripts of a stock are given.
-- KEYS the receipt, the order, the holds, the articles with holds, what customers have bought, the log or else the holds
-- again, then the count of each article, then their locks if there are any
-- ARGV for how many ms an order is kept, the cart as JSON, the limit, the time to live of a reservation in ms, each
-- article and its quantity, the id of the order, the customer (all empty where there is none), the number of the call
local KEYS, ARGV, call, format, match = KEYS, ARGV, redis.call, string.format, string.match
local RECEIPT, ORDER, HOLDS, ARTICLES, BOUGHT, LOG = unpack(KEYS, 1, 6)
local keep, cart, limit, ttl = unpack(ARGV, 1, 4)
local id, customer, number = unpack(ARGV, #ARGV - 2)
local size = (#ARGV - 7) / 2
